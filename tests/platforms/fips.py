"""The FIPS build runs the demo, refuses algorithms that are not approved, and has packages that an
upgrade keeps.
"""

import json
import re
import socket
import ssl
from pathlib import Path

from programs import API, PROGRAMS, TARGET, expect, package, run, start_node

CHACHA = "ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305"


def build() -> Path:
    run("make", "programs", "FIPS=1", env={"CARGO_TARGET_DIR": str(TARGET / "fips")})
    return TARGET / "fips/debug"


def accepts(ciphers: str, curve: str, version: ssl.TLSVersion) -> bool:
    """Whether the API completes a handshake with OpenSSL."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    client.maximum_version = version
    client.set_ciphers(ciphers)
    client.set_ecdh_curve(curve)
    with socket.create_connection(("127.0.0.1", 5682), timeout=60) as connection:
        try:
            client.wrap_socket(connection).close()
        except ssl.SSLError:
            return False
    return True


def check_node(programs: Path, work: Path, is_fips: bool) -> None:
    """The ordinary build is the control: it accepts all that the FIPS build refuses."""
    (home := work / f"node-{is_fips}").mkdir()
    suites = "TLS_AES_128_GCM_SHA256,TLS_CHACHA20_POLY1305_SHA256"
    node = start_node(
        home, programs / "ikada-cp", "run", env={"KUMA_DP_SERVER_TLS_CIPHER_SUITES": suites}
    )
    for name, *arguments in (
        ("ikada-cp",),
        ("ikada-dp",),
        ("ikadactl", "--no-config", "--address", API),
    ):
        version = run(programs / name, *arguments, "version")
        expect(
            ("FIPS mode: on, with AWS-LC FIPS " in version) == is_fips,
            f"{programs / name} says {version}",
        )
    old = ssl.TLSVersion.TLSv1_2
    new = ssl.TLSVersion.TLSv1_3
    expect(
        all(accepts("ECDHE+AESGCM", "prime256v1", version) for version in (old, new)),
        "AES-GCM with P-256 is refused",
    )
    others = [accepts(CHACHA, "prime256v1", old), accepts("ECDHE+AESGCM", "X25519", new)]
    expect(others == [not is_fips] * 2, f"{programs} answers ChaCha20 and X25519 with {others}")
    expect(
        ("is not approved by FIPS" in (home / "node.log").read_text()) == is_fips,
        f"{programs} gives the wrong warning about ChaCha20",
    )
    node.terminate()
    node.wait()


def check_packages(programs: Path, work: Path) -> None:
    package(programs, work, "--formats=deb", fails_with="is a FIPS build")
    package(PROGRAMS, work, "--formats=deb", "--fips", fails_with="is not a FIPS build")
    package(programs, out := work / "packages", "--formats", "deb", "rpm", "--fips")
    expect(
        all("fips" in file.name for file in out.glob("ikada*")), "a file's name does not say FIPS"
    )
    crates = {
        component["name"]
        for component in json.loads(next(out.glob("*.cdx.json")).read_text())["components"]
    }
    expect(
        "aws-lc-fips-sys" in crates and "aws-lc-sys" not in crates,
        "the SBOM names the wrong library",
    )
    for name in ("ikada-cp", "ikada-dp", "ikadactl"):
        expect(
            not re.search(r"\baws_lc_\d", run("readelf", "--syms", "--wide", programs / name)),
            f"{name} also links the ordinary AWS-LC",
        )
        version = run("dpkg-deb", "--field", next(out.glob(f"{name}_*.deb")), "Version").strip()
        run("dpkg", "--compare-versions", version, "gt", "999.0.0")
        epoch = run(
            "rpm", "--query", "--queryformat=%{EPOCH}", "--package", next(out.glob(f"{name}-*.rpm"))
        )
        expect(epoch == "1", f"the RPM of {name} has the epoch {epoch}")
    expect(
        f"ikadactl (= {version})"
        in run("dpkg-deb", "--field", next(out.glob("ikada-cp_*.deb")), "Depends"),
        "ikada-cp takes another ikadactl",
    )
    expect(
        f"ikadactl = {version}"
        in run("rpm", "--query", "--requires", "--package", next(out.glob("ikada-cp-*.rpm"))),
        "so does its RPM",
    )
    # The module checks a hash of its own code at each start, which must survive what
    # packaging/compile.sh does to the file.
    run("objcopy", "--strip-debug", programs / "ikada-dp", work / "stripped")
    expect(
        "FIPS mode: on" in run(work / "stripped", "version"),
        "the stripped program is not in FIPS mode",
    )


def test(programs: Path, work: Path) -> None:
    print(run(programs / "demo", env={"IKADA_BIN_DIR": str(programs)}), flush=True)
    check_node(programs, work, is_fips=True)
    check_node(PROGRAMS, work, is_fips=False)
    check_packages(programs, work)
