"""Parsing and validation of the CA configuration, with Consul's rules and error messages."""

import math
from collections.abc import Mapping
from typing import Literal, cast

import msgspec
from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.duration import format_duration, parse_duration_ns, without_days
from mesh.model.security.ca import LEAF_LIFETIME_S, OUTAGE_TOLERANCE, OWN_KEY, ROOT_LIFETIME_S, CaSetting

KeyType = Literal["ec", "rsa"]

INTERMEDIATE_LIFETIME_S = 365 * 24 * 3600.0  # Consul's IntermediateCertTTL
# CSRMaxPerSecond keeps a root rotation from overloading the leader, which signs a CSR in under a millisecond. With
# Consul's default of 50, a host with 2,000 sidecars would wait 40 s for its first certificates.
CSR_PER_SECOND_MAX = 200.0
OUTAGE_TOLERANCE_S = 14 * 24 * 3600.0  # unless the operator has set it, or has chosen another LeafCertTTL

_LEAF_S_MIN = 3600.0
_LEAF_S_MAX = 365 * 24 * 3600.0
_INTERMEDIATE_S_MIN = 3 * 3600.0
_ROOT_LEAF_LIVES_MIN = 3
_KEY_BITS: dict[str, tuple[int, ...]] = {"ec": (224, 256, 384, 521), "rsa": (2048, 4096)}

NAMES = (
    "LeafCertTTL",
    "IntermediateCertTTL",
    "RootCertTTL",
    "PrivateKey",
    "RootCert",
    "PrivateKeyType",
    "PrivateKeyBits",
    "CSRMaxPerSecond",
    "CSRMaxConcurrent",
    "RotationPeriod",  # old clients still send it; Consul ignores it, too
    OUTAGE_TOLERANCE,
)
_NAMES_BY_SPELLING = {name.lower(): name for name in NAMES}


class CaSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The parsed CA configuration.

    `private_key_pem` is empty if the CA generates its own key. Otherwise it holds the key that an operator provided, or
    a placeholder (`OWN_KEY`) if the active root already uses that key.
    """

    leaf_s: float = LEAF_LIFETIME_S
    intermediate_s: float = INTERMEDIATE_LIFETIME_S  # validated but unused: the root signs leaves directly
    root_s: float = ROOT_LIFETIME_S
    key_type: KeyType = "ec"
    key_bits: int = 256
    csr_per_second: float = CSR_PER_SECOND_MAX  # 0 means no limit
    csr_concurrent: int = 0  # unused: the leader signs one CSR at a time
    private_key_pem: str = ""
    root_cert_pem: str = ""
    outage_s: float = 0.0
    is_outage_default: bool = False

    @property
    def longest_s(self) -> float:
        """The lifetime of a leaf that is extended for outages."""
        return self.leaf_s + self.outage_s

    @property
    def required_s(self) -> float:
        """The time for which a CA certificate must stay valid. Its expiry may shorten the default tolerance."""
        return self.leaf_s if self.is_outage_default else self.longest_s

    def __repr__(self) -> str:
        """Return a summary that omits the private key."""
        return f"CaSettings({self.key_type} {self.key_bits}, leaves for {format_duration(self.leaf_s)})"


def canonical(given: Mapping[str, object]) -> dict[str, CaSetting]:
    """Return the CA settings with their names in Consul's spelling, such as `LeafCertTTL` for `leaf_cert_ttl`.

    Null values are dropped. Raise Refused for an unknown name, and for a value that is a list or an object.
    """
    settings: dict[str, CaSetting] = {}
    for spelling, value in given.items():
        name = _NAMES_BY_SPELLING.get(spelling.lower().replace("_", ""))
        if name is None:
            raise Refused(f"the CA has no setting {spelling[:64]!r}; it has {', '.join(NAMES)}")
        if value is None:
            continue
        if not isinstance(value, str | int | float):
            raise Refused(f"error decoding config: '{name}' must be a string or a number")
        settings[name] = without_days(value) if isinstance(value, str) else value
    return settings


def read_settings(settings: Mapping[str, CaSetting]) -> CaSettings:
    """Parse and validate CA settings whose names are in Consul's spelling, and fill in the defaults.

    Raise Refused if a setting is invalid.
    """
    read = CaSettings(
        leaf_s=_seconds(settings, "LeafCertTTL", LEAF_LIFETIME_S),
        intermediate_s=_seconds(settings, "IntermediateCertTTL", INTERMEDIATE_LIFETIME_S),
        root_s=_seconds(settings, "RootCertTTL", ROOT_LIFETIME_S),
        key_type=cast(KeyType, str(settings.get("PrivateKeyType", "ec"))),
        key_bits=int(_number(settings, "PrivateKeyBits", 256)),
        csr_per_second=_number(settings, "CSRMaxPerSecond", CSR_PER_SECOND_MAX),
        csr_concurrent=int(_number(settings, "CSRMaxConcurrent", 0)),
        private_key_pem=str(settings.get("PrivateKey", "")),
        root_cert_pem=str(settings.get("RootCert", "")),
        outage_s=_seconds(settings, OUTAGE_TOLERANCE, 0.0),
    )
    _check(read)
    extended = replace(read, outage_s=OUTAGE_TOLERANCE_S, is_outage_default=True)
    has_own_lifetime = OUTAGE_TOLERANCE in settings or read.leaf_s != LEAF_LIFETIME_S
    return read if has_own_lifetime or read.root_s < _ROOT_LEAF_LIVES_MIN * extended.longest_s else extended


def _check(settings: CaSettings) -> None:
    leaf_s, intermediate_s, root_s = settings.leaf_s, settings.intermediate_s, settings.root_s
    if settings.root_cert_pem and not settings.private_key_pem:
        raise Refused("must provide a private key when providing a root cert")
    if root_s < intermediate_s:
        raise Refused(
            "root cert TTL is set and is not greater than intermediate cert ttl. root cert ttl: "
            f"{format_duration(root_s)}, intermediate cert ttl: {format_duration(intermediate_s)}"
        )
    if leaf_s < _LEAF_S_MIN:
        raise Refused(f"leaf cert TTL must be greater or equal than {format_duration(_LEAF_S_MIN)}")
    if leaf_s > _LEAF_S_MAX:
        raise Refused(f"leaf cert TTL must be less than {format_duration(_LEAF_S_MAX)}")
    if intermediate_s < _INTERMEDIATE_S_MIN:
        raise Refused("Intermediate Cert TTL must be greater or equal than 3h")
    if intermediate_s < 3 * leaf_s:
        least = format_duration(3 * leaf_s)
        raise Refused(f"Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL (>={least}).")
    if not (settings.outage_s == 0 or _LEAF_S_MIN <= settings.outage_s <= _LEAF_S_MAX):
        raise Refused(f'{OUTAGE_TOLERANCE} must be 0, or a duration from "1h" to "8760h" (365 days)')
    if root_s < _ROOT_LEAF_LIVES_MIN * settings.longest_s:
        least = format_duration(_ROOT_LEAF_LIVES_MIN * settings.longest_s)
        raise Refused(f"with this {OUTAGE_TOLERANCE}, RootCertTTL must be at least {least}")
    if settings.key_type not in _KEY_BITS:
        raise Refused("private key type must be either 'ec' or 'rsa'")
    if settings.key_bits not in _KEY_BITS[settings.key_type]:
        raise Refused(
            "RSA key length must be 2048 or 4096 bits"
            if settings.key_type == "rsa"
            else "EC key length must be one of (224, 256, 384, 521) bits"
        )
    if settings.key_bits == 224:
        raise Refused("an EC key of 224 bits is too weak, and sidecars would not trust it; use 256 bits or more")
    if settings.csr_per_second < 0 or settings.csr_concurrent < 0:
        raise Refused("CSRMaxPerSecond and CSRMaxConcurrent must not be negative; 0 is no limit")


def _seconds(settings: Mapping[str, CaSetting], name: str, default_s: float) -> float:
    value = settings.get(name)
    if value is None:
        return default_s
    if not isinstance(value, str):
        return value / 1e9  # Go's durations are nanoseconds
    try:
        return parse_duration_ns(value) / 1e9
    except ValueError as error:
        text = f"error decoding config: 1 error(s) decoding:\n\n* error decoding '{name}': {error}"
        raise Refused(text) from None


def _number(settings: Mapping[str, CaSetting], name: str, default: float) -> float:
    value = settings.get(name, default)
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise Refused(f"error decoding config: '{name}' is not a number: {value!r}"[:200])
    return number


def without_key(settings: Mapping[str, CaSetting]) -> dict[str, CaSetting]:
    """Return the CA settings with the private key replaced by a placeholder, for storing and displaying them.

    The key itself is stored only with the CA root.
    """
    return {name: OWN_KEY if name == "PrivateKey" and value else value for name, value in settings.items()}
