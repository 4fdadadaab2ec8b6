"""Works around what Wine 8 lacks. `.ci/matrix` installs this file as `sitecustomize` in its Windows environments."""

import _winapi
import socket
import sys

# Wine refuses these options.
for option in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT"):
    vars(socket).pop(option, None)
# A WMI query can hang, and CopyFile2 is missing. The standard library works without both.
sys.modules["_wmi"] = None
vars(_winapi).pop("CopyFile2", None)
