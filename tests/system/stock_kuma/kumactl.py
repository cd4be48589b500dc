"""Stock kumactl, with its own configuration file."""

import json
import tempfile
from pathlib import Path
from typing import Any

from tests.system.harness import Json, Node, run

from .programs import KUMACTL


class StockKumactl:
    def __init__(self, node: Node, *flags: object) -> None:
        """`flags` are those of `config control-planes add`."""
        self.home = tempfile.mkdtemp(dir=node.home)
        self.config = Path(self.home, "config")
        self.config.write_text("{}")
        self.run("config control-planes add --name=test", f"--address={node.api}", *flags)

    def run(self, words: str, *arguments: object, stdin: str = "") -> str:
        config = f"--config-file={self.config}"
        return run(
            KUMACTL, config, *words.split(), *arguments, stdin=stdin, env={"HOME": self.home}
        )

    def json(self, words: str) -> Any:
        return json.loads(self.run(words, "--output=json"))

    def apply(self, *resources: Json) -> str:
        return self.run("apply -f -", stdin="\n---\n".join(map(json.dumps, resources)))
