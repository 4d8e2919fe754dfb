"""A host reports only the public part of a proxy's keys."""

import json

from mesh.jwt.keys import read_keys
from mesh.jwt.proxy_keys import public_part
from tests.support.credentials.issuers import jwk, jwks


def test_secrets_are_left_out_and_the_keys_stay_usable():
    careless = json.loads(jwks(jwk()))
    careless["keys"] = [{**careless["keys"][0], "d": "secret"}, {"kty": "oct", "k": "secret"}]
    reported = public_part(json.dumps(careless))
    assert "secret" not in reported
    assert len(read_keys(reported)) == 1
