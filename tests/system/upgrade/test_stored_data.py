"""The data directory and the backups of the last release open with everything in them."""

import json
import shutil
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Json, Node, run, wait_until

from .examples import released_examples
from .installation import QUICK_START, secrets_of_the_manual, use_programs

pytestmark = pytest.mark.sandbox


def contents(node: Node, token: str) -> Json:
    history = node.ctl("history", "--all-meshes", "--limit=1000", "-ojson")
    # The API and the export now show this stored value as a word.
    history = history.replace('"ikada.io/defaults": "0.5.0"', '"ikada.io/defaults": "ikada"')
    changes = json.loads(history)["items"]
    for change in changes:
        # The last release does not show this field.
        change.pop("nextRevision", None)

    export = ("export", "--include-secrets", "--include-proxies")
    resources = run(PROGRAMS / "ikadactl", *node.ctl_command(*export)[1:])
    return {
        "resources": resources.replace('ikada.io/defaults: "0.5.0"', "ikada.io/defaults: ikada"),
        "history": changes,
        "user": node.ctl("--token", token, "auth", "whoami"),
        "certificate": node.ca.read_text(),
    }


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_everything_is_still_there(folder: Path, old_programs: Path, is_encrypted: bool):
    node = Node(folder, f"cp-{is_encrypted}".lower(), ACCESS_TYPE="rbac")
    use_programs(node, old_programs)
    backups = node.home / "backups"
    keys = node.home / "keys"
    keys.write_text(run(old_programs / "ikadactl", "generate", "encryption-key"))
    keys.chmod(0o600)
    node.set(STORE_ENCRYPTION_KEY_FILE=keys if is_encrypted else "")
    key_flags = ["--encryption-key-file", keys] if is_encrypted else []
    node.start()

    # With roles and audit rules, the new release has nothing to add.
    audit = {"type": "AccessAudit", "name": "all", "rules": [{"accessAll": True}]}
    node.apply(audit, *released_examples()[QUICK_START], *secrets_of_the_manual(node.home))
    token = node.ctl("generate", "user-token", "--name=jane", "--valid-for=1h").strip()
    node.restart(BACKUP_DIRECTORY=backups)
    scheduled = wait_until(lambda: list(backups.glob("*.ikada")), "a backup is written")[0]
    node.ctl("cluster", "snapshot", "save", saved := node.home / "saved.ikada")
    before = contents(node, token)
    node.kill()

    use_programs(node, PROGRAMS)
    node.start()
    assert contents(node, token) == before

    for backup in (saved, scheduled):
        node.stop()
        shutil.rmtree(node.data)
        node.ctl("cluster", "snapshot", "restore", backup, "--data-dir", node.data, *key_flags)
        node.start()
        assert contents(node, token) == before, backup
