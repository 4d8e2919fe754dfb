"""Writes container images as archives: OCI's layout, with what Docker before version 25 reads beside it."""

import gzip
import hashlib
import io
import json
import re
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

GO_NAMES = {"armhf": "arm", "i386": "386", "ppc64el": "ppc64le"}  # of processors that Debian calls otherwise
NOT_FILES = re.compile(r"\./(dev|proc|run|sys|tmp)/")


def pack(trees: list[tuple[Path, str]], latest: int) -> bytes:
    """A layer: files and folders at their places in the image. None is dated later than `latest`, in Unix time."""

    def settled(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if NOT_FILES.match(entry.name):
            return None
        entry.mtime, entry.uname, entry.gname = min(int(entry.mtime), latest), "", ""
        return entry

    plain = io.BytesIO()
    with tarfile.open(fileobj=plain, mode="w") as archive:
        for source, target in trees:
            archive.add(source, f"./{target.strip('/')}", filter=settled)
    return gzip.compress(plain.getvalue(), compresslevel=9, mtime=0)


def write(out: Path, name: str, config: dict[str, object], layers: list[bytes], created: int = 0) -> None:
    """For processors like this host's."""
    debian = subprocess.run(["dpkg", "--print-architecture"], capture_output=True, text=True, check=True).stdout.strip()
    platform = {"architecture": GO_NAMES.get(debian, debian), "os": "linux"}
    with tempfile.TemporaryDirectory(dir=out.parent) as folder:
        blobs = Path(folder, "blobs/sha256")
        blobs.mkdir(parents=True)

        def blob(data: bytes, kind: str) -> dict[str, object]:
            digest = hashlib.sha256(data).hexdigest()
            (blobs / digest).write_bytes(data)
            return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

        plain = [f"sha256:{hashlib.sha256(gzip.decompress(layer)).hexdigest()}" for layer in layers]
        image = {
            **platform,
            "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(created)),
            "config": config,
            "rootfs": {"type": "layers", "diff_ids": plain},
        }
        parts = [blob(json.dumps(image).encode(), "config.v1+json")]
        parts += [blob(layer, "layer.v1.tar+gzip") for layer in layers]
        kind = "manifest.v1+json"
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"application/vnd.oci.image.{kind}",
            "config": parts[0],
            "layers": parts[1:],
        }
        reference = {
            **blob(json.dumps(manifest).encode(), kind),
            "platform": platform,
            "annotations": {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name},
        }
        paths = [str(part["digest"]).replace("sha256:", "blobs/sha256/") for part in parts]
        for file, content in {
            "index.json": {"schemaVersion": 2, "manifests": [reference]},
            "manifest.json": [{"Config": paths[0], "RepoTags": [name], "Layers": paths[1:]}],
            "oci-layout": {"imageLayoutVersion": "1.0.0"},
        }.items():
            Path(folder, file).write_text(json.dumps(content))
        with tarfile.open(out, "w") as archive:
            for path in sorted(Path(folder).rglob("*")):
                if path.is_file():
                    entry = tarfile.TarInfo(str(path.relative_to(folder)))
                    entry.size = path.stat().st_size
                    with path.open("rb") as file:
                        archive.addfile(entry, file)
