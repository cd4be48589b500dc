"""ikadactl.exe runs under wine, against a real control plane. It covers each place where the
program uses the operating system.
"""

import json
import os
import tarfile
from pathlib import Path

from programs import API, PROGRAMS, ROOT, SECURE_API, TARGET, expect, run, start_node

TRIPLE = "x86_64-pc-windows-gnu"
# As Notepad may save it: with a byte order mark and CRLF.
POLICY = "\ufefftype: MeshTimeout\r\nmesh: default\r\nname: slow\r\nspec:\r\n  to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 30m}}]\r\n"
# Rust's standard library needs this function of Windows 10, which wine 8 lacks.
PROCESS_PRNG = """
unsigned char SystemFunction036(void *, unsigned long);
__declspec(dllexport) int ProcessPrng(void *bytes, unsigned long long length) { return SystemFunction036(bytes, length); }
"""


def build() -> Path:
    command = ["cargo", "build", "--locked", "-p", "ikadactl", "--target", TRIPLE]
    env = {"CARGO_TARGET_DIR": str(TARGET / "windows")}
    if not Path(run("rustc", "--print=sysroot").strip(), "lib/rustlib", TRIPLE).is_dir():
        # These unstable switches compile the standard library too. They are good for a test, and
        # not for a release.
        sources = (
            Path(os.environ.get("IKADA_RUST_SRC_DIR") or ROOT / ".venv/rust-src")
            / "lib/rustlib/src/rust/library"
        )
        command = [*command, "-Zbuild-std"]
        env = env | {"RUSTC_BOOTSTRAP": "1", "__CARGO_TESTS_ONLY_SRC_ROOT": str(sources)}
    run(*command, env=env)
    return TARGET / "windows" / TRIPLE / "debug"


def test(programs: Path, work: Path) -> None:
    def ctl(*arguments: str, stdin: str = "", fails_with: str = "", **env: str) -> str:
        env |= {"WINEPREFIX": str(work / "wine"), "WINEDEBUG": "-all"}
        return run(
            "wine",
            programs / "ikadactl.exe",
            *arguments,
            env=env,
            cwd=work,
            stdin=stdin,
            fails_with=fails_with,
        )

    run(
        "x86_64-w64-mingw32-gcc",
        "-shared",
        "-xc",
        "-",
        "-ladvapi32",
        "-o",
        work / "bcryptprimitives.dll",
        stdin=PROCESS_PRNG,
    )
    start_node(work, PROGRAMS / "ikada-cp", "run")
    expect("Server: Kuma" in ctl("--address", API, "version"), "version does not name the server")
    ctl(
        "--address",
        "unix:api.sock",
        "get",
        "meshes",
        fails_with="must begin with http:// or https://",
    )
    ctl("--address", SECURE_API, "get", "meshes", fails_with="this system has no CA bundle")

    for _ in range(2):
        ctl(
            "config",
            "control-planes",
            "add",
            "--name=test",
            "--overwrite",
            "--address",
            SECURE_API,
            r"--ca-cert-file=ikada-data\tls\kuma-cp.crt",
        )
    expect(
        list(work.glob("wine/drive_c/users/*/.ikadactl/config")),
        "the configuration is not in the user's profile",
    )
    (work / "policies").mkdir()
    (work / "policies/slow.yaml").write_bytes(POLICY.encode())
    ctl("validate", "-f", "policies")
    expect("Created" in ctl("apply", "-f", r"policies\slow.yaml"), "the file was not applied")
    ctl("apply", "-f", "-", stdin=POLICY.replace("30m", "25m"))

    (work / "edited.yaml").write_bytes(POLICY.replace("30m", "20m").encode())
    ctl("edit", "meshtimeout", "slow", VISUAL='copy /Y "edited.yaml"')
    stored = json.loads(ctl("get", "meshtimeout", "slow", "-o", "json"))
    expect(
        stored["spec"]["to"][0]["default"]["idleTimeout"].startswith("20m"),
        f"the edit was not stored: {stored}",
    )

    for more in ((), ("--overwrite",)):
        ctl("cluster", "snapshot", "save", "backup", *more)
    expect(
        "is intact" in ctl("cluster", "snapshot", "verify", "backup"), "the backup is not intact"
    )
    ctl(
        "cluster",
        "snapshot",
        "restore",
        "backup",
        "--data-dir=restored",
        fails_with="Linux machine",
    )
    ctl("support-bundle", "bundle.tar.gz")
    with tarfile.open(work / "bundle.tar.gz") as bundle:
        expect(len(bundle.getnames()) > 3, f"the support bundle has only {bundle.getnames()}")
    expect(
        ctl("generate", "encryption-key") != ctl("generate", "encryption-key"), "two keys are equal"
    )
    ctl("delete", "meshtimeout", "slow")
    ctl("get", "meshtimeout", "slow", fails_with="Error")
