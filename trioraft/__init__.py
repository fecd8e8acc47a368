"""Multi-Raft for Python, built on Trio.

One process hosts any number of independent Raft groups, which share one listener, one sender per
peer and one write-ahead log. `open_manager` runs a node, `connect` opens a client, and `Replicated`
is the base class of replicated objects.

Most names are imported on first use, so that a client does not load the code of a node.
"""

import typing as _typing

from . import _lazy
from ._errors import (
    BusyError as BusyError,
    ChangeRefusedError as ChangeRefusedError,
    CommandFailedError as CommandFailedError,
    ConditionFailedError as ConditionFailedError,
    ConfigError as ConfigError,
    CorruptLogError as CorruptLogError,
    CorruptSnapshotError as CorruptSnapshotError,
    EntryTooLargeError as EntryTooLargeError,
    GroupExistsError as GroupExistsError,
    GroupNotFoundError as GroupNotFoundError,
    GroupStoppedError as GroupStoppedError,
    InvariantError as InvariantError,
    NotAllowedError as NotAllowedError,
    NotLeaderError as NotLeaderError,
    OutcomeUnknownError as OutcomeUnknownError,
    PlacementError as PlacementError,
    ProposalDroppedError as ProposalDroppedError,
    QueryFailedError as QueryFailedError,
    QuotaExceededError as QuotaExceededError,
    RaftError as RaftError,
    ReplicaDiffersError as ReplicaDiffersError,
    ResultError as ResultError,
    SessionExpiredError as SessionExpiredError,
    SnapshotError as SnapshotError,
    StateMachineError as StateMachineError,
    StorageError as StorageError,
    TransactionAbortedError as TransactionAbortedError,
    TransferRefusedError as TransferRefusedError,
    TransportError as TransportError,
    VersionError as VersionError,
    WireError as WireError,
)
from ._machine import ApplyContext as ApplyContext, Codec as Codec, StateMachine as StateMachine
from ._types import EntryId as EntryId

if _typing.TYPE_CHECKING:
    from . import (
        blocking as blocking,
        bridge as bridge,
        client as client,
        core as core,
        group as group,
        manager as manager,
        objects as objects,
        observe as observe,
        replicated as replicated,
        serve as serve,
        sessions as sessions,
        storage as storage,
        transport as transport,
        web as web,
        wire as wire,
    )
    from .bridge import (
        connect as connect,
        http_app as http_app,
        open_http as open_http,
        open_manager as open_manager,
        open_node as open_node,
    )
    from .client import (
        Cluster as Cluster,
        DeadLetter as DeadLetter,
        PlacedGroup as PlacedGroup,
        PlannedMove as PlannedMove,
    )
    from .core import GroupConfig as GroupConfig, Role as Role
    from .group import (
        AppliedEntry as AppliedEntry,
        GroupStatus as GroupStatus,
        LeaderChange as LeaderChange,
        RaftGroup as RaftGroup,
        ReadLevel as ReadLevel,
        Reset as Reset,
        StaleRead as StaleRead,
    )
    from .manager import (
        MachineFactory as MachineFactory,
        MultiRaftConfig as MultiRaftConfig,
        MultiRaftManager as MultiRaftManager,
        NodeStatus as NodeStatus,
        PeerStatus as PeerStatus,
        PlacementConfig as PlacementConfig,
        Rights as Rights,
        serve_manager as serve_manager,
    )
    from .observe import (
        CallsDelayed as CallsDelayed,
        CertificateExpires as CertificateExpires,
        CertificatesRefused as CertificatesRefused,
        Counters as Counters,
        DigestFailed as DigestFailed,
        DiskSpaceChanged as DiskSpaceChanged,
        Event as Event,
        EventLoopBlocked as EventLoopBlocked,
        GroupFailed as GroupFailed,
        Instrument as Instrument,
        MachineStuck as MachineStuck,
        PeerLiveness as PeerLiveness,
        PeerRefused as PeerRefused,
        ReplicaDiffers as ReplicaDiffers,
        ReplicaHealed as ReplicaHealed,
        ReplicaMismatch as ReplicaMismatch,
        ReplicasDisagree as ReplicasDisagree,
        RoleChanged as RoleChanged,
        SettingDiffers as SettingDiffers,
        SlowRoundTrip as SlowRoundTrip,
        SnapshotFailed as SnapshotFailed,
        SnapshotSaved as SnapshotSaved,
    )
    from .replicated import (
        CommandContext as CommandContext,
        MessageFailure as MessageFailure,
        NotYet as NotYet,
        Replicated as Replicated,
        SentMessage as SentMessage,
        Step as Step,
        command as command,
        migration as migration,
        query as query,
        register_type as register_type,
        step as step,
    )
    from .serve import NodeConfig as NodeConfig, load_config as load_config
    from .sessions import Session as Session
    from .storage import (
        FileStorage as FileStorage,
        MemoryStorage as MemoryStorage,
        MultiRaftStorage as MultiRaftStorage,
        StorageConfig as StorageConfig,
        WalStorage as WalStorage,
    )
    from .transport import (
        MemoryNetwork as MemoryNetwork,
        MemoryTransport as MemoryTransport,
        MultiplexedTransport as MultiplexedTransport,
        QuicTransport as QuicTransport,
        RpcServer as RpcServer,
        RpcServerConfig as RpcServerConfig,
        TcpTransport as TcpTransport,
        TcpTransportConfig as TcpTransportConfig,
        TlsConfig as TlsConfig,
    )

_lazy.export(
    globals(),
    {
        ".bridge": "connect http_app open_http open_manager open_node",
        ".client": "Cluster DeadLetter PlacedGroup PlannedMove",
        ".core": "GroupConfig Role",
        ".group": "AppliedEntry GroupStatus LeaderChange RaftGroup ReadLevel Reset StaleRead",
        ".manager": (
            "MachineFactory MultiRaftConfig MultiRaftManager NodeStatus PeerStatus"
            " PlacementConfig Rights serve_manager"
        ),
        ".observe": (
            "CallsDelayed CertificateExpires CertificatesRefused Counters DigestFailed"
            " DiskSpaceChanged Event EventLoopBlocked GroupFailed Instrument MachineStuck"
            " PeerLiveness PeerRefused ReplicaDiffers ReplicaHealed ReplicaMismatch"
            " ReplicasDisagree RoleChanged SettingDiffers SlowRoundTrip SnapshotFailed"
            " SnapshotSaved"
        ),
        ".replicated": (
            "CommandContext MessageFailure NotYet Replicated SentMessage Step command migration"
            " query register_type step"
        ),
        ".serve": "NodeConfig load_config",
        ".sessions": "Session",
        ".storage": "FileStorage MemoryStorage MultiRaftStorage StorageConfig WalStorage",
        ".transport": (
            "MemoryNetwork MemoryTransport MultiplexedTransport QuicTransport RpcServer"
            " RpcServerConfig TcpTransport TcpTransportConfig TlsConfig"
        ),
    },
    subpackages=(
        "blocking bridge client core group manager objects observe replicated serve"
        " sessions storage transport web wire"
    ),
)
