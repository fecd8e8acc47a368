"""Worker processes cannot import this module, so the code is in `command`."""

import sys

from .command import main

sys.exit(main())
