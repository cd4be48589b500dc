"""Runs the commands of docs/mesh/external-ca.md."""

import os
import re
import textwrap

import pytest

from tests.system.harness import PROGRAMS, ROOT, run

from .control_plane import INTERMEDIATE, VAULT_ROOT, new_node
from .mesh import start_mesh

pytestmark = pytest.mark.sandbox


def test_the_commands_of_the_manual_work(folder, vault):
    # The commands use the default port, which is free in the sandbox.
    node = new_node(folder, API_SERVER_HTTP_PORT=5681)
    node.api = "http://127.0.0.1:5681"
    node.start()
    mesh = start_mesh(node)
    page = (ROOT / "docs/mesh/external-ca.md").read_text()
    blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    env = {
        "PATH": f"{PROGRAMS}:{vault.program.parent}:{os.environ['PATH']}",
        "VAULT_ADDR": vault.url,
        "VAULT_CACERT": str(vault.ca),
        "VAULT_TOKEN": "root",
    }
    run("bash", "-ec", "".join(map(textwrap.dedent, blocks)), cwd=folder, env=env)
    mesh.assert_no_call_fails(issuer=INTERMEDIATE, root=VAULT_ROOT)
