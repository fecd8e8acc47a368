// One node of hashicorp/raft under measurement, with its clients in the same process.
//
// peers.py builds and runs this program. It handles the same requests as node.py,
// one JSON object per line. The log is raft-boltdb, which syncs each write.
package main

import (
	"bufio"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"github.com/hashicorp/raft-boltdb"
)

// counting is a state machine that only counts.
type counting struct{ applied int }

func (machine *counting) Apply(*raft.Log) interface{}          { machine.applied++; return machine.applied }
func (machine *counting) Snapshot() (raft.FSMSnapshot, error)  { return machine, nil }
func (machine *counting) Restore(old io.ReadCloser) error      { return old.Close() }
func (machine *counting) Persist(sink raft.SnapshotSink) error { return sink.Close() }
func (machine *counting) Release()                             {}

func open(address, file string, members []string) *raft.Raft {
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(address)
	config.MaxAppendEntries = 1024 // faster with many in flight than the default, 64
	config.LogOutput = io.Discard
	store, err := raftboltdb.NewBoltStore(file)
	check(err)
	snapshots := raft.NewDiscardSnapshotStore()
	transport, err := raft.NewTCPTransport(address, nil, len(members), 10*time.Second, io.Discard)
	check(err)
	var first raft.Configuration
	for _, member := range members {
		server := raft.Server{ID: raft.ServerID(member), Address: raft.ServerAddress(member)}
		first.Servers = append(first.Servers, server)
	}
	check(raft.BootstrapCluster(config, store, store, snapshots, transport, first))
	replica, err := raft.NewRaft(config, &counting{}, store, store, snapshots, transport)
	check(err)
	return replica
}

type request struct {
	Do      string  `json:"do"`
	Groups  []int   `json:"groups"`
	Clients int     `json:"clients"`
	Seconds float64 `json:"seconds"`
	WarmUp  float64 `json:"warm_up"`
	Bytes   int     `json:"bytes"`
}

type result struct {
	Latencies []int64 `json:"latencies"` // microseconds
	Errors    int     `json:"errors"`
}

// measure runs a timed load. Each client has one write in flight.
func measure(replica *raft.Raft, asked request) result {
	command := make([]byte, asked.Bytes)
	_, err := rand.Read(command)
	check(err)
	begin := time.Now().Add(time.Duration(asked.WarmUp * 1e9))
	end := begin.Add(time.Duration(asked.Seconds * 1e9))
	found := result{Latencies: []int64{}}
	var lock sync.Mutex
	var clients sync.WaitGroup
	for client := 0; client < asked.Clients; client++ {
		clients.Add(1)
		go func() {
			defer clients.Done()
			for started := time.Now(); started.Before(end); started = time.Now() {
				err := replica.Apply(command, 10*time.Second).Error()
				now := time.Now()
				lock.Lock()
				if err != nil {
					found.Errors++
				} else if now.After(begin) && now.Before(end) {
					found.Latencies = append(found.Latencies, now.Sub(started).Microseconds())
				}
				lock.Unlock()
			}
		}()
	}
	clients.Wait()
	return found
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

// main takes the node's address, its log file, and the addresses of all members.
func main() {
	replica := open(os.Args[1], os.Args[2], os.Args[3:])
	lines := bufio.NewScanner(os.Stdin)
	responses := json.NewEncoder(os.Stdout)
	for lines.Scan() {
		var asked request
		check(json.Unmarshal(lines.Bytes(), &asked))
		if asked.Do == "measure" {
			check(responses.Encode(measure(replica, asked)))
		} else if replica.State() == raft.Leader {
			check(responses.Encode(asked.Groups))
		} else {
			check(responses.Encode([]int{}))
		}
	}
}
