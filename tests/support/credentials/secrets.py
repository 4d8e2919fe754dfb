"""Manifests of Secrets, and certificates for them whose dates are relative to `NOW_S`."""

import json

from cryptography import x509

from agent.common.definitions.resources import read_resources
from tests.support.credentials.certificates import KEY, LEAF, OTHER_KEY, key_pem, pem

SHOP = LEAF.change(names=(x509.DNSName("shop.example"),), subject="shop.example")
CHAIN, KEY_PEM = pem(SHOP.build()), key_pem(KEY)
OTHER_CHAIN, OTHER_KEY_PEM = pem(SHOP.change(key=OTHER_KEY).build()), key_pem(OTHER_KEY)


def secret(chain=CHAIN, key=KEY_PEM, *, name="shop", namespace="default", **more):
    """Return the manifest of a TLS Secret. `more` has further data, such as `ca_crt`."""
    data = {"tls.crt": chain, "tls.key": key} | {field.replace("_", "."): text for field, text in more.items()}
    metadata = {"name": name, "namespace": namespace}
    return json.dumps(
        {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "kubernetes.io/tls", "stringData": data}
    )


def entries_of(*manifests):
    reading = read_resources({"": "\n---\n".join(manifests).encode()})
    assert not reading.faults, [str(one) for one in reading.faults]
    return tuple(one.entry for one in reading.accepted)


def reveals(text, key=KEY_PEM):
    """Return whether the text has the line of an EC key that holds its secret part."""
    return key.splitlines()[1] in str(text)
