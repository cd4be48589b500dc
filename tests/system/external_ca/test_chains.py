"""The control plane accepts a chain if real Envoys can use it, and rejects it otherwise.

Vault does not sign most of the flawed chains, so a stand-in answers with what OpenSSL has made.
"""

import json

import pytest

from tests.system.harness import Request, Server, request

from .chains import KEYS, MESH, URIS, Chain, Shape, carries_traffic, new_chain
from .control_plane import mesh_with

pytestmark = pytest.mark.sandbox

Shapes = dict[str, Shape]
UNKNOWN = "1.3.6.1.4.1.55555.1"
NAMES = f"{URIS},DNS:web.example.org,IP:10.1.2.3,email:web@example.org"
CONSTRAINTS = [
    f"permitted;URI:{MESH},permitted;URI:kuma.io",
    f"permitted;URI:{MESH.upper()},permitted;URI:.io",
    f"permitted;URI:{MESH}",
    f"permitted;URI:.{MESH},permitted;URI:kuma.io",
    f"permitted;URI:spiffe://{MESH},permitted;URI:kuma.io",
    f"permitted;URI:{MESH},permitted;URI:io",
    "excluded;URI:other",
    f"excluded;URI:{MESH}",
    "permitted;DNS:example.org",
    "permitted;DNS:.example.org",
    "permitted;DNS:ample.org",
    "excluded;DNS:web.example.org",
    "permitted;email:example.org",
    "permitted;email:other.org",
    "permitted;IP:10.0.0.0/255.0.0.0",
    "excluded;IP:10.0.0.0/255.0.0.0",
    "excluded;IP:192.168.0.0/255.255.0.0",
    "permitted;dirName:names",
    "excluded;dirName:names",
]
OF_CAS = [
    ("basicConstraints", "critical,CA:TRUE,pathlen:0"),
    ("basicConstraints", "critical,CA:TRUE,pathlen:1"),
    ("basicConstraints", "critical,CA:FALSE"),
    ("basicConstraints", ""),
    ("keyUsage", "critical,digitalSignature,cRLSign"),
    ("keyUsage", ""),
    ("extendedKeyUsage", "serverAuth,clientAuth"),
    ("extendedKeyUsage", "serverAuth"),
    ("extendedKeyUsage", "clientAuth"),
    ("extendedKeyUsage", "anyExtendedKeyUsage"),
    ("certificatePolicies", "critical,1.2.3.4"),
    ("policyConstraints", "critical,requireExplicitPolicy:0"),
    ("inhibitAnyPolicy", "critical,0"),
    (UNKNOWN, "ASN1:NULL"),
    (UNKNOWN, "critical,ASN1:NULL"),
]
OF_LEAVES = [
    ("basicConstraints", ""),
    ("keyUsage", "critical,digitalSignature"),
    ("keyUsage", "critical,keyEncipherment,keyAgreement"),
    ("keyUsage", ""),
    ("extendedKeyUsage", "serverAuth"),
    ("extendedKeyUsage", "clientAuth"),
    ("extendedKeyUsage", "anyExtendedKeyUsage"),
    ("extendedKeyUsage", ""),
    (UNKNOWN, "critical,ASN1:NULL"),
]


def all_cases() -> dict[str, Shapes]:
    cases: dict[str, Shapes] = {}
    for place in ("leaf", "issuing", "root"):
        for key in KEYS:
            cases[f"{place} {key}"] = {place: Shape(key)}
    for place in ("issuing", "root"):
        for kind, value in OF_CAS:
            cases[f"{place} {kind}={value}"] = {place: Shape(extensions={kind: value})}
    for key in ("P-256", "RSA-2048"):
        for kind, value in OF_LEAVES:
            cases[f"leaf {key} {kind}={value}"] = {"leaf": Shape(key, {kind: value})}
    for key in ("P-256", "P-384", "P-521", "RSA-2048"):
        for digest in ("-sha384", "-sha512"):
            cases[f"{key} {digest}"] = {"issuing": Shape(key), "leaf": Shape(flags=(digest,))}
    pss = ("-sigopt=rsa_padding_mode:pss", "-sigopt=rsa_pss_saltlen:digest")
    cases["RSA-PSS"] = {"issuing": Shape("RSA-2048"), "leaf": Shape(flags=pss)}
    for length in (0, 1):
        limit = {"basicConstraints": f"critical,CA:TRUE,pathlen:{length}"}
        cases[f"middle pathlen:{length}"] = {"middle": Shape(extensions=limit)}
    policy = {"certificatePolicies": "1.2.3.4"}
    explicit = policy | {"policyConstraints": "critical,requireExplicitPolicy:0"}
    cases["explicit policy"] = {
        "issuing": Shape(extensions=explicit),
        "leaf": Shape(extensions=policy),
    }
    named = Shape(extensions={"subjectAltName": NAMES}, subject="/O=Example/CN=web")
    for text in CONSTRAINTS:
        constrained = Shape(extensions={"nameConstraints": f"critical,{text}"})
        cases[f"root {text}"] = {"root": constrained}
        cases[f"issuing {text} with more names"] = {"issuing": constrained, "leaf": named}
    limited = Shape(extensions={"nameConstraints": f"critical,{CONSTRAINTS[0]}"})
    with_colon = Shape(extensions={"subjectAltName": f"{URIS},URI:kuma://kuma.io/origin/a:80"})
    cases["a URI has a colon in its path"] = {"root": limited, "leaf": with_colon}
    by_dns = Shape(extensions={"nameConstraints": "critical,permitted;DNS:example.org"})
    for name in ("web.example.org", "web.mesh", "Ikada proxy"):
        cases[f"DNS constraint, CN={name}"] = {"root": by_dns, "leaf": Shape(subject=f"/CN={name}")}
    cases["the root forbids a name of the issuing CA"] = {
        "root": by_dns,
        "issuing": Shape(extensions={"subjectAltName": "DNS:ca.other.org"}),
    }
    cases["the root forbids the common name of the issuing CA"] = {
        "root": by_dns,
        "issuing": Shape(subject="/CN=ca.other.org"),
    }
    return cases


CASES = all_cases()


def vault_with(chain: Chain) -> Server:
    def respond(call: Request) -> tuple[int, str]:
        if call.path.endswith("/ca_chain"):
            return 200, chain.issuing + chain.root
        above = [chain.issuing, chain.root]
        data = {"certificate": chain.leaf, "ca_chain": above, "private_key": chain.key}
        return 200, json.dumps({"data": data})

    return Server(respond)


@pytest.mark.parametrize("name", CASES)
def test_the_trial_agrees_with_envoy(node, folder, name):
    chain = new_chain(folder, CASES[name])
    vault = vault_with(chain)
    auth = {"token": {"inlineString": "token"}}
    conf = {"fromCp": {"address": vault.url, "pki": "pki", "role": "proxies", "auth": auth}}
    mesh = mesh_with({"type": "vault", "conf": conf}, MESH)
    response = request(f"{node.api}/meshes/{MESH}", "PUT", mesh)
    vault.stop()
    assert response.ok == carries_traffic(folder, chain), response.text
