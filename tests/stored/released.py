"""Puts the fixtures where their release had them."""

import hashlib
import importlib.util
import json
import os
import shutil
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

FIXTURES = Path(__file__).parent / "fixtures" / "adf8b6ce3"


def skip_without(library):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")


def copy_pool(folder):
    """Copy the pool's folder, and give it the private key that the fixture lacks."""
    shutil.copytree(FIXTURES / "pool", folder)
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path = folder / "server/credentials.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"private_key": key.decode()}))


def copy_last_run(project, pool, cache):
    """Copy the folder of a killed `geartrain run`, and return the paths of its two records."""
    shutil.copytree(FIXTURES / "last-run/project", project, dirs_exist_ok=True)
    name = hashlib.sha256(os.fsencode(project)).hexdigest()
    records = {
        "pool.json": pool / f"projects/{name[:16]}.json",
        "cache.json": cache / f"geartrain/last-runs/{name[:32]}.json",
    }
    for fixture, path in records.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text((FIXTURES / "last-run" / fixture).read_text().replace("<project>", str(project)))
    return list(records.values())
