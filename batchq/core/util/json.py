"""Import orjson's dependencies first, because Ctrl-C during its import can crash the process.

orjson's C code treats an interrupted import as successful, which causes SIGSEGV instead of KeyboardInterrupt. Looking
up a module that is already imported cannot be interrupted.
"""

import dataclasses as dataclasses
import datetime as datetime
import enum as enum
import json as json
import uuid as uuid

import orjson as orjson  # noqa: TID251 - this is the place
