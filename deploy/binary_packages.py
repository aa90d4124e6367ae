#!/usr/bin/env python3
"""Packs a release's binary as a wheel and as an npm package.

In both, no script runs at installation, and no process stands between the binary and its signals.
"""

import argparse
import base64
import gzip
import hashlib
import io
import json
import stat
import tarfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SUMMARY = "The binary of Tollgate, a distributed rate limiter"
# That of Tollgate, and those of the libraries that it links.
LICENCE = "(MIT OR Apache-2.0) AND MIT AND Apache-2.0 AND BSD-2-Clause AND BSD-3-Clause AND CDLA-Permissive-2.0 AND ISC AND MPL-2.0 AND Unicode-3.0 AND Zlib"
NOTICES = {name: (ROOT / name).read_bytes() for name in ("LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY.md")}
# Without this extension, Yarn would run the script as JavaScript.
LAUNCHER = "launcher.bin"
# The wheel's tags, and npm's system and processor. The Linux binaries are static, so they suit glibc and musl.
PLATFORMS = {
    "x86_64-linux": (["manylinux_2_17_x86_64", "musllinux_1_1_x86_64"], "linux", "x64"),
    "aarch64-linux": (["manylinux_2_17_aarch64", "musllinux_1_1_aarch64"], "linux", "arm64"),
    "arm64-macos": (["macosx_11_0_arm64"], "darwin", "arm64"),
    "x86_64-macos": (["macosx_10_12_x86_64"], "darwin", "x64"),
}


def terms_for(system: str) -> tuple[str, dict[str, bytes]]:
    """The licence expression and the notices. A Linux binary contains glibc."""
    if system != "linux":
        return LICENCE, NOTICES
    return f"{LICENCE} AND LGPL-2.1-or-later", NOTICES | {"LICENSE-glibc": (ROOT / "deploy/LICENSE-glibc").read_bytes()}


def mode_of(name: str) -> int:
    return 0o755 if Path(name).name in ("tollgate", LAUNCHER) else 0o644


def text(*lines: str) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode()


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
    return f"{name},sha256={digest},{len(content)}"


def write_wheel(folder: Path, binary: bytes, version: str, system: str, tags: list[str]) -> None:
    licence, notices = terms_for(system)
    stem = f"tollgate_bin-{version}"
    info = f"{stem}.dist-info"
    files = {f"{stem}.data/scripts/tollgate": binary}
    files |= {f"{info}/licenses/{name}": content for name, content in notices.items()}
    files[f"{info}/METADATA"] = text(
        "Metadata-Version: 2.4",
        "Name: tollgate-bin",
        f"Version: {version}",
        f"Summary: {SUMMARY}",
        f"License-Expression: {licence}",
        *(f"License-File: {name}" for name in notices),
    )
    tag_lines = [f"Tag: py3-none-{tag}" for tag in tags]
    files[f"{info}/WHEEL"] = text("Wheel-Version: 1.0", "Generator: tollgate", "Root-Is-Purelib: false", *tag_lines)
    files[f"{info}/RECORD"] = text(*(record_line(*file) for file in files.items()), f"{info}/RECORD,,")
    with zipfile.ZipFile(folder / f"{stem}-py3-none-{'.'.join(tags)}.whl", "w") as wheel:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (stat.S_IFREG | mode_of(name)) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)


def write_npm_package(folder: Path, binary: bytes, version: str, system: str, processor: str) -> None:
    licence, notices = terms_for(system)
    package = f"tollgate-bin-{system}-{processor}"
    manifest = {
        "name": package,
        "version": version,
        "description": SUMMARY,
        "license": licence,
        # With `os` and `cpu`, npm 10 would skip the other platforms' packages, and delete the command that they share.
        "bin": {"tollgate": LAUNCHER},
        # Yarn cannot run a binary from its cache of archives.
        "preferUnplugged": True,
    }
    launcher = (ROOT / "deploy/npm-launcher").read_text().replace("@PACKAGE@", package).encode()
    files = {"package.json": text(json.dumps(manifest, indent=2)), "tollgate": binary, LAUNCHER: launcher, **notices}
    path = folder / f"{package}-{version}.tgz"
    with gzip.GzipFile(path, "wb", compresslevel=6, mtime=0) as stream, tarfile.open(fileobj=stream, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(f"package/{name}")
            entry.size, entry.mode = len(content), mode_of(name)
            archive.addfile(entry, io.BytesIO(content))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="on Linux, a static one")
    parser.add_argument("version")
    parser.add_argument("platform", choices=PLATFORMS)
    parser.add_argument("folder", type=Path, help="where to write both files")
    options = parser.parse_args()
    binary, (tags, system, processor) = options.binary.read_bytes(), PLATFORMS[options.platform]
    write_wheel(options.folder, binary, options.version, system, tags)
    write_npm_package(options.folder, binary, options.version, system, processor)


if __name__ == "__main__":
    main()
