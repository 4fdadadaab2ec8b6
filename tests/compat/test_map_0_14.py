"""Since 0.14.0, a map whose function uses loguru's logger can resume."""

import pytest

from tests.support.dependencies import require

from .deployment import V0_14, Deployment, has_commit, releases_since
from .variants import oldest_in_gate

pytestmark = [pytest.mark.process, pytest.mark.parametrize("release", oldest_in_gate(releases_since(V0_14)))]

PROGRAM = """
import dataclasses, logging, sys
from loguru import logger
import batchq

logging.basicConfig(stream=sys.stdout)

@dataclasses.dataclass
class Trial:
    size: int

    def run(self):
        logger.info("running {}", self.size)
        with open("computed", "a") as file:
            file.write(str(self.size))
        return self.size * 10

print(*batchq.map(Trial.run, map(Trial, range(int(sys.argv[1]))), processes=1, resume="resume"))
"""


def test_items_of_the_programs_class_resume_and_can_then_be_kept_after_an_edit(tmp_path, release):
    if not has_commit(release):
        pytest.skip(f"needs git and a history that contains commit {release}")
    require("loguru")
    deployment = Deployment(tmp_path)
    deployment.install_commit(release)
    assert deployment.python("-c", PROGRAM, "2") == "0 10\n"

    deployment.use_current_code()
    assert deployment.python("-c", PROGRAM, "3") == "0 10 20\n"
    (tmp_path / "resume/function.json").unlink()
    assert deployment.python("-c", PROGRAM.replace("10", "11"), "4").endswith("\n0 10 20 33\n")
    assert (tmp_path / "computed").read_text() == "0123"
