"""What Chromium does with the responses of the gateway."""

import base64
import hashlib
import os
import re
import shutil
import ssl
import tempfile

import pytest

from tests.system.harness import run

from .backends import Echo
from .edge import Edge, listener, route, rule, set_header

pytestmark = pytest.mark.sandbox

# Each call is a URL, a method and headers. Its result is the header x-total and the x-listener that
# the application has seen.
SCRIPT = """<link rel="icon" href="data:,"><body><script>
const results = CALLS.map(([url, method, headers]) => {
  const request = new XMLHttpRequest();
  request.open(method, url, false);
  request.withCredentials = true;
  headers.forEach((name) => request.setRequestHeader(name, "1"));
  try { request.send(); } catch { return "blocked"; }
  const listener = JSON.parse(request.responseText)["x-listener"];
  return `${request.status}/${request.getResponseHeader("x-total")}/${listener}`;
});
document.body.textContent = `results: ${results.join(" ")};`;
</script>"""


def visit(edge: Edge, origin: str, *calls: list[object]) -> list[str]:
    """Opens a page of this origin, which makes the calls in turn."""
    Echo.page = SCRIPT.replace("CALLS", repr(list(calls)))
    program = os.environ.get("IKADA_CHROMIUM") or next(
        filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome")))
    )
    # Chromium shares a connection only if it trusts the certificate.
    key = run("openssl", "x509", "-in", edge.site.cert, "-pubkey", "-noout").replace(
        "PUBLIC KEY", "CERTIFICATE"
    )
    trusted = base64.b64encode(hashlib.sha256(ssl.PEM_cert_to_DER_cert(key)).digest()).decode()
    flags = ["--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--dump-dom"]
    flags += [
        f"--ignore-certificate-errors-spki-list={trusted}",
        "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND",
    ]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        page = run(
            "timeout",
            "-s",
            "KILL",
            240,
            program,
            *flags,
            f"--user-data-dir={profile}",
            f"{origin}/page",
        )
    found = re.search("results: (.*);", page)
    return found[1].split() if found else [page]


def test_a_browser_reaches_each_listener_of_a_certificate(edge):
    www = listener("HTTPS", hostname="www.shop.test")
    api = listener("HTTPS", www["port"], hostname="api.shop.test")
    cors = {
        "type": "CORS",
        "cors": {
            "allowOrigins": [f"https://www.shop.test:{www['port']}"],
            "allowCredentials": True,
        },
    }
    edge.serve(
        [www, api],
        route(host="www.shop.test"),
        route(rule("/", cors, set_header("x-listener", "api")), host="api.shop.test"),
    )
    assert visit(
        edge,
        f"https://www.shop.test:{www['port']}",
        [f"https://api.shop.test:{www['port']}/", "GET", []],
    ) == ["200/null/api"]
    # It has tried the first connection.
    assert edge.stat(f"_{www['port']}.http.edge.downstream_rq_4xx") > 0


def test_a_browser_obeys_cors(edge):
    site = listener("HTTPS")
    app = f"https://app.shop.test:{site['port']}"
    api = f"https://api.shop.test:{site['port']}"
    cors = {
        "allowOrigins": [app.replace("app", "*")],
        "allowCredentials": True,
        "allowMethods": ["PUT"],
        "allowHeaders": ["X-Token"],
    }
    filters = (
        {"type": "CORS", "cors": cors | {"exposeHeaders": ["X-Total"]}},
        set_header("x-listener", "api"),
    )
    edge.serve(
        [site], route(rule("/page"), rule("/items", *filters), rule("/put", *filters, method="PUT"))
    )
    calls: list[list[object]] = [[f"{api}/items", "GET", []], [f"{api}/put", "PUT", ["x-token"]]]
    refused: list[list[object]] = [
        [f"{api}/items", "DELETE", []],
        [f"{api}/items", "PUT", ["x-other"]],
    ]
    assert visit(edge, app, *calls, *refused) == ["200/7/api", "200/7/api", "blocked", "blocked"]
    assert visit(edge, app.replace("app.", ""), *calls) == ["blocked", "blocked"]
