"""Where Kuma's programs and chart are.

KUMA_DIR names an unpacked release of Kuma, to which its Helm chart was added as `chart`. The
release's Envoy and CoreDNS are not used: `kuma-dp` runs the same Envoy as the other suites.
"""

import os
import shutil
from pathlib import Path

KUMA_DIR = Path(os.environ.get("KUMA_DIR", "")).absolute()
KUMA_CP = KUMA_DIR / "bin/kuma-cp"
KUMA_DP = KUMA_DIR / "bin/kuma-dp"
KUMACTL = KUMA_DIR / "bin/kumactl"
KUMA_CHART = KUMA_DIR / "chart"

ADVICE = 'See "Test against Kuma" in docs/contribute/testing.md.'


def folder_problem() -> str | None:
    """Returns why the suite cannot run with KUMA_DIR, or None if it can."""
    if not os.environ.get("KUMA_DIR"):
        return f"KUMA_DIR does not name a folder with Kuma's programs and chart. {ADVICE}"

    programs = (KUMA_CP, KUMA_DP, KUMACTL)
    files = (*programs, KUMA_CHART / "Chart.yaml")
    if missing := [str(file.relative_to(KUMA_DIR)) for file in files if not file.is_file()]:
        return f"KUMA_DIR is {KUMA_DIR}, which lacks {', '.join(missing)}. {ADVICE}"

    if denied := [str(program) for program in programs if not os.access(program, os.X_OK)]:
        return f"Kuma's programs are not executable. Run `chmod +x {' '.join(denied)}`."
    return None


def postgres_programs() -> Path | None:
    """Returns the folder with PostgreSQL's server, which Debian keeps out of PATH."""
    initdb = shutil.which("initdb") or max(
        Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None
    )
    return Path(initdb).resolve().parent if initdb else None
