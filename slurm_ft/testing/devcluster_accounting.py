"""Sets up slurmdbd and a private MariaDB, which listens only on a Unix socket in the cluster directory."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from slurm_ft.errors import LaunchError
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster_config import Shape, find_programs, plugin_line, user_name

DATABASE_PROGRAMS = ("slurmdbd", "sacctmgr", "sacct", "mariadbd")
DATABASE_PACKAGES = "apt-get install slurmdbd mariadb-server-core"
INSTALL_SECONDS = 60.0

SLURMDBD_CONF = """\
DbdHost={machine}
DbdAddr=127.0.0.1
DbdPort={port}
SlurmUser={user}
AuthType=auth/munge
AuthInfo=socket={folder}/munge.sock
CommunicationParameters=NoInAddrAny
PidFile={folder}/slurmdbd.pid
LogFile={folder}/log/slurmdbd.log
StorageType=accounting_storage/mysql
StorageHost=localhost
StorageUser={user}
StorageLoc=slurm_acct_db
{plugins}
"""


def find_database(slurm_root: str = "") -> dict[str, str]:
    """Returns the paths of the accounting programs. Raises LaunchError if one is missing."""
    return find_programs(DATABASE_PROGRAMS, slurm_root, hint=f"`{DATABASE_PACKAGES}`")


def write_accounting(folder: Path, shape: Shape, port: int) -> None:
    """Creates the database directory and slurmdbd.conf, which slurmdbd requires to have mode 0600."""
    (folder / "db").mkdir(mode=0o700)
    conf = folder / "slurmdbd.conf"
    conf.touch(mode=0o600)
    values = {"machine": devcluster_network.machine(), "user": user_name(), "plugins": plugin_line(shape)}
    conf.write_text(SLURMDBD_CONF.format(folder=folder, port=port, **values))


def fill_database(folder: Path, programs: dict[str, str]) -> None:
    """Creates MariaDB's system tables, which hold slurmdbd's stored procedures.

    mariadb-install-db takes four times as long, because it adds help texts, time zones and views.
    """
    tables = Path(programs["mariadbd"]).resolve().parents[1] / "share/mysql/mysql_system_tables.sql"
    log = folder / "log" / "mariadb-bootstrap.out"
    try:
        sql = b"create database mysql;\nuse mysql;\n" + tables.read_bytes()
        with open(log, "wb") as out:
            argv = [*_server(folder, programs), "--bootstrap"]
            result = subprocess.run(argv, input=sql, stdout=out, stderr=out, timeout=INSTALL_SECONDS)
    except OSError as error:
        raise LaunchError(f"cannot create the accounting database: {error}", hint=f"`{DATABASE_PACKAGES}`") from None
    except subprocess.TimeoutExpired:
        raise LaunchError(
            f"the database was not created within {INSTALL_SECONDS:.0f} s", hint="is the disk busy?"
        ) from None
    if result.returncode:
        raise LaunchError("cannot create the accounting database", hint=f"see {log}")


# The database is temporary, so it needs neither durability nor large buffers.
_SMALL = (
    "--innodb-buffer-pool-size=32M",
    "--innodb-log-file-size=8M",
    "--innodb-flush-log-at-trx-commit=0",
    "--innodb-flush-method=nosync",
    "--innodb-doublewrite=0",
    "--performance-schema=0",
)


def mariadbd(folder: Path, programs: dict[str, str]) -> list[str]:
    files = [f"--socket={database_socket(folder)}", f"--pid-file={folder / 'mariadbd.pid'}"]
    return [*_server(folder, programs), *files, "--skip-networking"]


def _server(folder: Path, programs: dict[str, str]) -> list[str]:
    options = ["--no-defaults", f"--datadir={folder / 'db'}", f"--tmpdir={folder}", f"--user={user_name()}"]
    return [programs["mariadbd"], *options, "--skip-grant-tables", "--skip-log-bin", *_SMALL]


def database_socket(folder: Path) -> Path:
    return folder / "mariadb.sock"


def environment(folder: Path) -> dict[str, str]:
    """Returns variables that point slurmdbd at the database socket and let MariaDB 11.4+ clients skip TLS checks."""
    return {"MYSQL_UNIX_PORT": os.fspath(database_socket(folder)), "MARIADB_TLS_DISABLE_PEER_VERIFICATION": "1"}
