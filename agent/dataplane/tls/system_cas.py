"""The host's CA certificates. An update replaces their bundle, so a confined worker reads it through its helper."""

import contextlib
import os
import ssl

from agent.system.sandbox.client import readable_copy


def bundle_path() -> str:
    """Return the path of the bundle, which may not exist."""
    defaults = ssl.get_default_verify_paths()
    return os.environ.get(defaults.openssl_cafile_env, defaults.openssl_cafile)


def trust_system_cas(context: ssl.SSLContext) -> None:
    """Load the host's CA bundle and CA directory, as far as they exist."""
    context.set_default_verify_paths()
    if not context.cert_store_stats()["x509"]:
        with contextlib.suppress(OSError), readable_copy(bundle_path()) as path:
            context.load_verify_locations(path)
