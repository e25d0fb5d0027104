"""Certificates for Monarch's `tls://` transport.

Without TLS, anyone who can reach a worker loop's port could run code as the job's owner. Each job keeps a certificate
authority in its secret directory (mode 0700), and each process issues a certificate for its own addresses.

Monarch reads the certificate when it is first imported, before any job exists. The client therefore creates the
authority in a temporary directory, and each job copies it from there.
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import trustme

from slurm_ft.errors import UsageError
from slurm_ft.util.files import write_atomic

VARIABLES = ("HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA")
"""The environment variables from which Monarch reads the paths of the certificate, key and authority."""
ANY_CERTIFIED_PEER = "trust_all_connections"
"""The only value of `ca` that Monarch supports. The certificates control who may attach."""


def url(address: str, port: int) -> str:
    return f"tls://[{address}]:{port}" if ":" in address else f"tls://{address}:{port}"


def prepare_client(environ: Mapping[str, str]) -> Path:
    """Creates a certificate authority and the client's certificate, and returns their directory.

    Raises UsageError if Monarch has already been imported.
    """
    # These imports are slow, and the workers skip them.
    from slurm_ft.node.interfaces import usable_interfaces
    from slurm_ft.submit.placement import LOOPBACK, allocation_placement

    if "monarch" in sys.modules:
        raise UsageError("monarch was imported before slurm_ft.monarch", "import slurm_ft.monarch first")
    folder = Path(tempfile.mkdtemp(prefix="slurm-ft-monarch-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    authority = trustme.CA(organization_name="slurm-ft", organization_unit_name="Monarch")
    authority.cert_pem.write_to_path(folder / "authority.pem")
    write_atomic(folder / "authority.key", authority.private_key_pem.bytes().decode(), 0o600)
    # The route to the nodes of a later `Cluster.allocate` is not known yet.
    addresses = {LOOPBACK, *(interface.address for interface in usable_interfaces())}
    if "SLURM_JOB_ID" in environ:
        addresses.add(allocation_placement(environ).address)
    use_certificate(folder, sorted(addresses), "client")
    return folder


def copy_authority(client: Path, folder: Path) -> None:
    """Copies the certificate authority from the client's directory to `folder`, where the workers read it."""
    shutil.copyfile(client / "authority.pem", folder / "authority.pem")
    write_atomic(folder / "authority.key", (client / "authority.key").read_text(), 0o600)


def use_certificate(folder: Path, addresses: Sequence[str], name: str) -> None:
    """Issues a certificate for `addresses` and points Monarch to it. Must run before Monarch is imported."""
    authority = trustme.CA.from_pem((folder / "authority.pem").read_bytes(), (folder / "authority.key").read_bytes())
    issued = authority.issue_cert(*addresses)
    certificate = folder / f"{name}.pem"
    key = folder / f"{name}.key"
    certificate.write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
    write_atomic(key, issued.private_key_pem.bytes().decode(), 0o600)
    os.environ.update(zip(VARIABLES, map(str, (certificate, key, folder / "authority.pem")), strict=True))
