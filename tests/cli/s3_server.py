"""An S3 server on loopback, which checks signatures and has the bucket ``backups``.

s3_server.py KEY SECRET    prints the port, and runs until its input ends
"""

import json
import sys

from moto import settings
from moto.core import DEFAULT_ACCOUNT_ID
from moto.iam.models import iam_backends
from moto.s3.models import s3_backends
from moto.server import ThreadedMotoServer

POLICY = {
    "Version": "2012-10-17",
    "Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}],
}


def main(key_id: str, secret: str) -> None:
    iam = iam_backends[DEFAULT_ACCOUNT_ID]["aws"]
    iam.create_user("us-east-1", "operator")
    iam.put_user_policy("operator", "backups", json.dumps(POLICY))
    key = iam.create_access_key("operator")
    key.access_key_id, key.secret_access_key = key_id, secret
    s3_backends[DEFAULT_ACCOUNT_ID]["aws"].create_bucket("backups", "us-east-1")
    settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    print(server.get_host_and_port()[1], flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
