"""The process of a slot: `python -m slurm_ft.monarch.worker --run-dir DIR --slot N --incarnation N --host NAME`.

Monarch's worker loop in the main thread, and in another thread our connection to the job: it says where the loop
listens, then that it lives. When the job says nothing for ORPHAN_SECONDS, or says `leave`, the process ends at once,
and Monarch's processes below it end with it.

**Certificates** are for Monarch's `tls://` transport: one authority a job, one certificate a process. Whoever reaches
the port of a worker loop without TLS can run code as the job's owner. The authority lies in the job's secret folder
(0700); each process issues its own certificate for its own addresses. Monarch looks for the certificate when it is
first imported. So a client's is made before that, when slurm_ft.monarch is imported, together with the authority, in a
folder of this process; a job takes the authority over into its own.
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
from slurm_ft.files import write_atomic
from slurm_ft.submit.placement import LOOPBACK, allocation_placement

VARIABLES = ("HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA")
"""Where Monarch's transport looks for them."""


def prepare_client(surroundings: Mapping[str, str]) -> Path:
    """Make an authority and this process's certificate; gives their folder. Raises UsageError when it is too late."""
    if "monarch" in sys.modules:
        raise UsageError("monarch was imported before slurm_ft.monarch", "import slurm_ft.monarch first")
    folder = Path(tempfile.mkdtemp(prefix="slurm-ft-monarch-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    authority = trustme.CA(organization_name="slurm-ft", organization_unit_name="Monarch")
    authority.cert_pem.write_to_path(folder / "authority.pem")
    write_atomic(folder / "authority.key", authority.private_key_pem.bytes().decode(), 0o600)
    addresses = {LOOPBACK}
    if "SLURM_JOB_ID" in surroundings:
        addresses.add(allocation_placement(surroundings).address)
    use_certificate(folder, sorted(addresses), "client")
    return folder


def hand_over(client: Path, folder: Path) -> None:
    """Copy the authority to where the workers find it."""
    shutil.copyfile(client / "authority.pem", folder / "authority.pem")
    write_atomic(folder / "authority.key", (client / "authority.key").read_text(), 0o600)


def use_certificate(folder: Path, addresses: Sequence[str], name: str) -> None:
    """Issue this process's certificate for its addresses, and tell Monarch where it is. Call it before Monarch is
    imported."""
    authority = trustme.CA.from_pem((folder / "authority.pem").read_bytes(), (folder / "authority.key").read_bytes())
    issued = authority.issue_cert(*addresses)
    certificate, key = folder / f"{name}.pem", folder / f"{name}.key"
    certificate.write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
    write_atomic(key, issued.private_key_pem.bytes().decode(), 0o600)
    os.environ.update(zip(VARIABLES, map(str, (certificate, key, folder / "authority.pem")), strict=True))
