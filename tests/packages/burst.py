"""`burst.py URL COUNT` opens that many connections together, sends a request on each, and counts the results."""

import asyncio
import resource
import ssl
import sys
from collections import Counter
from urllib.parse import urlsplit

URL = urlsplit(sys.argv[1])
TLS = {"ssl": ssl._create_unverified_context(), "server_hostname": "shop.example", "ssl_handshake_timeout": 300}


async def call() -> str:
    try:
        async with asyncio.timeout(300):
            options = TLS if URL.scheme == "https" else {}
            reader, writer = await asyncio.open_connection(URL.hostname, URL.port, **options)
            writer.write(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
            status = (await reader.readline())[9:12].decode()
            writer.close()
            return status or "closed"
    except OSError as error:
        return type(error).__name__


async def main() -> None:
    print(dict(Counter(await asyncio.gather(*(call() for _ in range(int(sys.argv[2])))))))


resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
asyncio.run(main())
