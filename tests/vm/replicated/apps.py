"""The commands for a whole app, on a database with a replicated volume: a move, an undo, a removal, a conversion."""
import re

from database import Database
from features import an_update_is_undone
from machines import Cluster, Guest, get, say


class AppGuest(Guest):
    NAMES = "ab"


def a_removed_app_returns(database: Database) -> None:
    said = database.cluster.sampan(f"app remove {database.name} --yes 2>&1")
    assert not get(f"statefulset {database.name}") and not get(f"pvc {database.name}"), said
    printed = re.search(r"sampan (restore .* --namespace \w+)", said)
    assert printed, said
    database.cluster.sampan(f"{printed[1]} --yes")


def the_app_moves(database: Database) -> None:
    primary, standby = database.pair()
    # The Pod takes the libraries of sqlite3 from its node.
    database.cluster.sampan(f"app move {database.name} --to {standby.name} --leave-behind /lib64 --yes")
    database.await_commits(standby)
    assert database.pair() == (standby, primary)


def it_converts_and_back(database: Database) -> None:
    for target in ("local-path", "replicated"):
        database.cluster.sampan(f"volume convert {database.name} --to {target} --yes")
        database.check()


def run(cluster: Cluster) -> None:
    cluster.sampan(f"backup setup {cluster.serve_repository()}")
    database = Database(cluster, "db")
    database.await_health()
    for step in (the_app_moves, an_update_is_undone, a_removed_app_returns, it_converts_and_back):
        say(step.__name__)
        step(database)
        database.await_health()
        database.check()
    database.check_copies()
    say(f"all steps passed: of {len(database.commits())} commits, only the {len(database.given_up)} after the update are gone")
