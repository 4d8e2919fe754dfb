"""The CA's settings: Consul's names, spellings, defaults, rules and words."""

import pytest

from mesh.ca.settings import CaSettings, canonical, read_settings, without_key
from mesh.errors import Refused


def read(**given):
    return read_settings(canonical(given))


def test_settings_are_read_in_any_spelling_and_have_defaults():
    assert read() == CaSettings(
        leaf_s=72 * 3600,
        intermediate_s=8760 * 3600,
        root_s=87600 * 3600,
        key_type="ec",
        key_bits=256,
        csr_per_second=200,
        outage_s=14 * 86400,
        is_outage_default=True,
    )
    given = {
        "leaf_cert_ttl": "24h",
        "IntermediateCertTTL": 4 * 86400 * 10**9,
        "rootcertttl": "240h",
        "PrivateKeyType": "rsa",
        "private_key_bits": "4096",
        "CSRMaxPerSecond": 0.5,
        "csr_max_concurrent": 2,
        "RotationPeriod": "2160h",
        "RootCert": None,
    }
    assert read(**given) == CaSettings(
        leaf_s=86400, intermediate_s=4 * 86400, root_s=864000, key_type="rsa", key_bits=4096, csr_per_second=0.5,
        csr_concurrent=2,
    )  # fmt: skip
    assert canonical(given)["LeafCertTTL"] == "24h"
    assert "RootCert" not in canonical(given)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"LeafCertTTL": "59m"}, "leaf cert TTL must be greater or equal than 1h0m0s"),
        ({"LeafCertTTL": "8761h", "RootCertTTL": "99999h", "IntermediateCertTTL": "99999h"}, "less than 8760h0m0s"),
        ({"IntermediateCertTTL": "10h", "LeafCertTTL": "4h"}, r"3 \* LeafCertTTL \(>=12h0m0s\)\."),
        ({"RootCertTTL": "1h"}, "root cert ttl: 1h0m0s, intermediate cert ttl: 8760h0m0s"),
        ({"RootCert": "PEM"}, "must provide a private key when providing a root cert"),
        ({"PrivateKeyType": "dsa"}, "private key type must be either 'ec' or 'rsa'"),
        ({"PrivateKeyBits": 100}, r"EC key length must be one of \(224, 256, 384, 521\) bits"),
        ({"PrivateKeyBits": 224}, "too weak.*use 256 bits or more"),
        ({"IntermediateCertTTL": "2h", "LeafCertTTL": "1h"}, "greater or equal than 3h"),
        ({"PrivateKeyType": "rsa"}, "RSA key length must be 2048 or 4096 bits"),
        ({"LeafCertTTL": "abc"}, "'LeafCertTTL': time: invalid duration"),
        ({"CSRMaxPerSecond": "many"}, "'CSRMaxPerSecond' is not a number"),
        ({"CSRMaxPerSecond": -1}, "must not be negative"),
        ({"LeafCertTLL": "1h"}, "no setting 'LeafCertTLL'"),
        ({"LeafCertTTL": ["1h"]}, "must be a string or a number"),
    ],
)
def test_invalid_settings_are_rejected_with_consuls_message(given, text):
    with pytest.raises(Refused, match=text):
        read(**given)


def test_an_operators_key_is_neither_kept_nor_shown():
    assert without_key({"PrivateKey": "SECRET", "LeafCertTTL": "1h"}) == {"PrivateKey": "hidden", "LeafCertTTL": "1h"}
    assert without_key({"PrivateKey": ""}) == {"PrivateKey": ""}
    assert "SECRET" not in repr(read(PrivateKey="SECRET"))
