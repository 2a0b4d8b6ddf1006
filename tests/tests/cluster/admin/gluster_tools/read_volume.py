"""Prints what the library glustercli reads about the volume v01, as JSON."""

import json

from glustercli.cli import heal, peer, rebalance, volume

(status,) = volume.status_detail("v01", group_subvols=True)
facts = {
    "volumes": volume.vollist(),
    "type": status["type"],
    "note": {it["name"]: it["value"] for it in status["options"]}["user.note"],
    "rebalance": rebalance.status("v01")["aggregate"]["status"],
    "has_space": 0 < status["size_free"] < status["size_total"],
    "has_profile": bool(volume.profile_info("v01", "cumulative")[0]["bricks"]),
    "health": status["health"],
    "pool": {it["hostname"]: it["connected"] for it in peer.pool()},
    "online": [[brick["online"] for brick in it["bricks"]] for it in status["subvols"]],
    "entries": [it["nr_entries"] for it in heal.info("v01")],
}
print(json.dumps(facts))
