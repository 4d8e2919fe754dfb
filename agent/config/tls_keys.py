"""The configuration keys under `tls`, and their legacy names."""

from msgspec.structs import replace

from agent.config.key_types import Key


def _tls(part: str, attribute: str) -> dict[str, Key]:
    """Return the definitions of the configuration keys under `tls.PART`, such as `tls.https.ca_file`.

    `part` is "defaults" or a listener's name. `attribute` is the AgentConfig attribute that stores the values.
    """
    keys = {
        "ca_file": Key("text", "PEM file with the CA certificates that verify peers.", "ca_file"),
        "ca_path": Key("text", "Directory of CA certificates, used if `ca_file` is not set.", "ca_path"),
        "cert_file": Key("text", "PEM file with the certificate to present.", "cert_file"),
        "key_file": Key("text", "PEM file with the private key of `cert_file`.", "key_file"),
        "verify_incoming": Key("boolean", "Require clients to present a certificate.", "verify_incoming"),
    }
    if part != "internal_rpc":  # internal RPC always uses TLS 1.3
        suites = "Comma-separated list of cipher suites for TLS 1.2."
        keys["tls_cipher_suites"] = Key("text", suites, "tls_cipher_suites")
        versions = "Minimum TLS version: `TLSv1_2` or `TLSv1_3`."
        keys["tls_min_version"] = Key("text", versions, "tls_min_version")
    found = {f"tls.{part}.{name}": replace(key, attribute=f"{attribute}.{key.attribute}") for name, key in keys.items()}
    if part not in ("grpc", "https"):
        outgoing = Key("boolean", "Require TLS and a certificate from a trusted CA when connecting to servers.")
        hostname = Key(
            "boolean",
            "Like `verify_outgoing`, and also require a server's certificate to be for `server.DATACENTER.DOMAIN`.",
        )
        found[f"tls.{part}.verify_outgoing"] = replace(outgoing, attribute="tls_internal_rpc.verify_outgoing")
        found[f"tls.{part}.verify_server_hostname"] = replace(
            hostname, attribute="tls_internal_rpc.verify_server_hostname"
        )
    return found


def old_tls_keys() -> dict[str, Key]:
    """Return Consul's legacy top-level aliases of the `tls` keys."""
    return {
        name: replace(KEYS_OF_TLS[f"tls.{place}"], help=f"Legacy name of `tls.{place}`.")
        for name, place in OLD_TLS_NAMES.items()
    }


KEYS_OF_TLS = {
    **_tls("defaults", "tls_https"),
    **_tls("grpc", "tls_grpc"),
    **_tls("https", "tls_https"),
    **_tls("internal_rpc", "tls_internal_rpc"),
}
OLD_TLS_NAMES = {
    **{name: f"defaults.{name}" for name in ("ca_file", "ca_path", "cert_file", "key_file")},
    **{name: f"defaults.{name}" for name in ("verify_incoming", "verify_outgoing", "verify_server_hostname")},
    "verify_incoming_https": "https.verify_incoming",
    "verify_incoming_rpc": "internal_rpc.verify_incoming",
}
