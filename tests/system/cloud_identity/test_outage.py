"""A proxy that logs in with its cloud identity has no token after a reboot."""

from pathlib import Path

import pytest

from tests.system.harness import fetch_json, wait_until

from .issuer import AUDIENCE, Issuer
from .machines import ControlPlane, new_proxy

pytestmark = pytest.mark.sandbox


def test_a_proxy_starts_without_a_login_unless_that_is_refused(folder: Path) -> None:
    issuer = Issuer(folder)
    rule = {"claims": {"vm.project": "shop"}, "mesh": "default", "service": "{vm.group}"}
    issuers = [{"issuer": issuer.url, "audience": AUDIENCE, "rules": [rule]}]
    cp = ControlPlane(folder, "cp", {"dpServer": {"authn": {"jwt": {"issuers": issuers}}}})
    cp.start()
    jwt = folder / "web.jwt"
    jwt.write_text(issuer.sign("web"))
    flags = ["--auth-type=jwt", f"--identity-token-file={jwt}", "--state-dir=state"]
    proxy = new_proxy(cp, "web-1", "web", *flags)
    saved = proxy.home / "state/configuration"

    def is_stale() -> bool:
        return bool(fetch_json(f"http://127.0.0.1:{proxy.readiness_port}/services")["stale"])

    proxy.start()
    cp.kill()
    proxy.restart()
    assert is_stale()
    cp.start()
    wait_until(lambda: not is_stale(), "the proxy has logged in")
    assert "rejected" not in proxy.log.read_text()

    proxy.stop()
    assert saved.exists()
    jwt.write_text(issuer.sign("web", aud="another zone"))
    proxy.launch()
    wait_until(lambda: not proxy.is_running(), "the refused proxy exits")
    assert not saved.exists()
