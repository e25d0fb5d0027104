"""Descriptions of nodes, for the tests of what a joining job is compared with."""

CPU = {"platform": "", "gpus": 0, "vni": "", "nccl_uses_tcp": True}
GPU = {"platform": "cuda", "gpus": 4, "vni": "", "nccl_uses_tcp": False}


def peer(host="peer1", traits=GPU, **more):
    """A peer whose listeners have the entries `HOST/eth0`, `HOST/hsn0`, and `HOST/ib0` for NCCL."""
    networks = ("eth0", "hsn0", "ib0")
    listeners = [{"network": name, "entry": f"{host}/{name}", "is_for_nccl": name == "ib0"} for name in networks]
    return {"host": host, "traits": traits, "listeners": listeners, "addresses": [], "state_address": "", **more}
