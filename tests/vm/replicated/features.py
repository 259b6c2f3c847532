"""What an owner does with a replicated volume, one step after another."""
import json
import re
import time
from concurrent.futures import ThreadPoolExecutor

from database import Database, create_claim
from flush import a_drain_waits_for_a_slow_disk, a_stuck_switchover_is_forced
from machines import IMAGE, NEXT_IMAGE, Cluster, get, say, shell, wait


def set_spec(database: Database, **spec: int | None) -> None:
    shell(f"kubectl patch rv {database.volumes()[0]['metadata']['name']} --type=merge -p '{json.dumps({'spec': spec})}'")


def only_the_peer_reaches_the_port(database: Database) -> None:
    (primary, standby), port = database.pair(), 17700 + database.volumes()[0]["status"]["slot"]
    stranger = next(one for one in database.cluster.guests.values() if one not in (primary, standby))
    # A connected pair has stopped listening, so the peer is refused where others are dropped.
    knock = f"timeout 4 nc {primary.address} {port} || true"
    assert "refused" in standby.run(knock) and "refused" not in stranger.run(knock)
    assert re.search(r'cram-hmac-alg\s+"sha256";\s+shared-secret\s+"\w{60}"', primary.run("drbdsetup show all"))


def the_size_is_enforced_and_grows(database: Database) -> None:
    primary, path = database.pair()[0], database.path()
    fill = f"fallocate -l 80M {path}/filler; code=$?; rm {path}/filler; echo $code"
    database.scale(0)
    assert "No space left" in primary.run(fill)
    database.scale(1)
    create_claim(database.name, size="128Mi")
    wait("the claim has grown", lambda: get(f"pvc {database.name}")["status"]["capacity"]["storage"] == "128Mi")
    assert primary.run(fill) == "0"

    primary.run(f"fstrim {path}/.. || true")
    assert int(primary.run(f"du -m {image_of(database)}").split()[0]) >= 127, "fstrim has released the reserved space"


def a_growth_ends_at_the_next_connection(database: Database) -> None:
    """As when the link drops between the growth of the images and that of the device."""
    primary, standby = database.pair()
    slot = database.volumes()[0]["status"]["slot"]
    primary.run("kill -STOP $(cat /run/sampan.pid)")
    create_claim(database.name, size="136Mi")
    primary.run(f"fallocate -l 136M {image_of(database)} && losetup -c /dev/loop{17700 + 2 * slot}")
    wait("the standby's image has grown", lambda: database.volumes()[0]["status"]["replication"]["reports"][standby.name]["fileBytes"] == 136 << 20)
    standby.run(f"drbdsetup disconnect $(cut -d' ' -f1,2 /run/sampan-replicas/{slot}/connection) --force")
    wait("the new part is marked", lambda: "oos:8192" in primary.run("cat /proc/drbd"))
    primary.run("kill -CONT $(cat /run/sampan.pid)")

    wait("the marks are gone", lambda: "oos:0" in primary.run("cat /proc/drbd"))
    wait("the claim has grown", lambda: get(f"pvc {database.name}")["status"]["capacity"]["storage"] == "136Mi")
    assert not database.volumes()[0]["status"].get("differed") and "replaced" not in standby.run("ls /ssd/storage/replicas")


def image_of(database: Database) -> str:
    return f"/ssd/storage/replicas/{database.volumes()[0]['metadata']['name']}/volume.img"


def an_image_that_the_standby_cannot_get_is_reported(database: Database) -> None:
    primary, standby = database.pair()
    primary.run(f"sampan ctr -n k8s.io images tag {IMAGE} sampan.test/own:1")
    shell(f"kubectl set image statefulset/{database.name} db=sampan.test/own:1")
    wait("the standby has tried", lambda: f"Node {standby.name} cannot keep sampan.test/own:1" in shell("kubectl get events"), 3)
    shell(f"kubectl set image statefulset/{database.name} db={IMAGE} && kubectl rollout status statefulset/{database.name}")


def a_drain_switches_over(database: Database) -> None:
    primary, standby = database.pair()
    primary.run(f"echo unsynced >{database.path()}/note")
    shell(f"kubectl drain {primary.name}")
    database.await_commits(standby)
    shell(f"kubectl uncordon {primary.name}")
    assert standby.run(f"cat {database.path()}/note") == "unsynced"


def it_moves_to_a_third_node(database: Database) -> None:
    third = next(one for one in database.cluster.guests.values() if one not in database.pair())
    database.cluster.sampan(f"volume move {database.name} --to {third.name}")
    database.await_commits(third)


def a_copy_that_stays_away_is_rebuilt(database: Database) -> None:
    standby = database.pair()[1]
    standby.plug(False)
    wait("it is a problem", lambda: f"is degraded: node {standby.name} is not ready" in shell(f"{database.cluster.binary} why pvc/{database.name} || true"))
    set_spec(database, rebuildAfterSeconds=10)
    wait("another node is the standby", lambda: standby not in database.pair())
    set_spec(database, rebuildAfterSeconds=None)
    database.await_health()
    standby.plug(True)
    wait("the old copy is deleted", lambda: not standby.run(f"ls {image_of(database)} 2>/dev/null || true"))


def a_comparison_finds_a_changed_block(database: Database) -> None:
    primary, standby = database.pair()
    standby.run(f"dd if=/dev/urandom of={image_of(database)} bs=4k seek=32000 count=1 conv=notrunc,fsync")
    # Overwrites end in flushes without data, which a sudden disconnection would leave hanging.
    statements = "(echo 'PRAGMA journal_mode=OFF; CREATE TABLE t AS SELECT 0 AS n;'; yes 'UPDATE t SET n = n + 1;') 2>/dev/null"
    writer = primary.run(f"{statements} | sqlite3 {database.path()}/busy >/dev/null 2>&1 & echo $!")
    set_spec(database, compareEverySeconds=10)
    wait("the difference is recorded", lambda: database.volumes()[0]["status"]["differed"])
    set_spec(database, compareEverySeconds=None)
    wait("the standby is moved aside", lambda: not database.volumes()[0]["status"]["replication"].get("rejected"))
    primary.run(f"kill {writer} && rm {database.path()}/busy")
    wait("the standby is built anew", lambda: "then promote this copy" in database.volumes()[0]["status"]["message"])
    standby.run(f"ls {image_of(database).replace('/volume.img', '.replaced-*/volume.img')}")
    database.cluster.sampan(f"volume promote {database.name} --node {primary.name} --yes")


def the_disk_of_a_dead_node_goes_into_another_machine(database: Database) -> None:
    primary, standby = database.pair()
    third = next(guest for guest in database.cluster.guests.values() if guest not in (primary, standby))
    for guest in (primary, standby, third):
        guest.power_off()
    shell(f"mv {primary.name}.ssd {third.name}.ssd")
    third.power_on()
    database.await_health("Unavailable")
    wait("the third node is back", lambda: third.run("echo up") and shell(f"kubectl get --raw /api/v1/nodes/{third.name}/proxy/healthz || true") == "ok")
    shell(f"kubectl wait --for=condition=Ready --timeout=5m node/{third.name}")
    database.cluster.sampan(f"volume promote {database.name} --node {third.name} --yes")
    database.await_commits(third)

    primary.replace_ssd()
    primary.power_on()
    standby.power_on()
    database.cluster.await_nodes()


def a_stale_copy_waits_for_the_owner(database: Database) -> None:
    """The standby's disk fails unnoticed, the house loses power, and only the standby returns."""
    cluster, (primary, standby), image = database.cluster, database.pair(), image_of(database)
    safe = set(database.commits())
    cluster.stop_server()
    standby.run("kill -STOP $(cat /run/sampan.pid)")
    standby.fail_ssd()
    database.await_commits(primary)
    primary.power_off()
    standby.power_off()
    standby.power_on()
    cluster.start_server()

    command = f"volume promote {database.name} -n default --node {standby.name}"
    wait("the command is offered", lambda: command in shell(f"{cluster.binary} why pvc/{database.name} || true"), 3)
    time.sleep(20)
    assert "ro:Secondary" in standby.run("cat /proc/drbd") and database.pair()[0] == primary
    assert "LOST" in cluster.sampan(command, code=1)
    cluster.sampan(f"{command} --yes")
    lost = database.lost()
    assert lost and not lost & safe
    database.given_up |= lost

    # The other copy is kept, and `mount` alone gets its files.
    primary.power_on()
    database.await_health()
    aside = image.replace("/volume.img", ".replaced-*/volume.img")
    rows = primary.run(f"cp $(ls {aside} | tail -n 1) /ssd/copy.img && /bin/mount -o loop /ssd/copy.img /tmp && sqlite3 -separator : /tmp/data/db 'SELECT id, token FROM t' && umount /tmp")
    assert lost <= set(rows.split())


def a_restored_cluster_takes_the_roles_from_the_disks(database: Database) -> None:
    cluster, (primary, standby) = database.cluster, database.pair()
    cluster.sampan("backup -o cluster.tar.gz")
    primary.plug(False)
    database.await_commits(standby)
    cluster.stop_server()
    cluster.sampan("restore cluster.tar.gz")
    primary.plug(True)
    cluster.start_server()
    wait("the later roles are back", lambda: database.pair() == (standby, primary))
    wait("the Pod is replaced", lambda: get(f"pod {database.name}-0").get("status", {}).get("hostIP") == standby.address)
    shell(f"kubectl wait --for=condition=Ready --timeout=5m pod/{database.name}-0")


def a_deleted_claim_returns_from_the_trash(database: Database) -> None:
    database.scale(0)
    shell(f"kubectl delete pvc {database.name}")
    assert "rv-" in database.cluster.sampan(f"volume trash {database.name}")
    database.cluster.sampan(f"volume restore {database.name} --yes")
    # The owner's manifest still applies, although the volume is larger.
    create_claim(database.name, size="136Mi")
    database.scale(1)


def it_converts_and_back(database: Database) -> None:
    database.cluster.sampan(f"volume convert {database.name} --to local-path --yes")
    assert database.path().startswith("/ssd/storage/pvc-")
    database.check()
    database.cluster.sampan(f"volume convert {database.name} --to replicated --size 160Mi --yes")

    assert "never" in database.cluster.sampan("volume trash")
    name = re.findall(r"rv-\S+", database.cluster.sampan("volume trash --empty --yes"))[0]
    wait("the former volume is gone", lambda: not get(f"rv {name}"))
    for guest in database.cluster.guests.values():
        guest.run(f"[ ! -e /ssd/storage/replicas/{name} ]")


def a_conversion_survives_a_loose_cable(database: Database) -> None:
    cluster = database.cluster
    database.write_file("converted", 32)
    cluster.sampan(f"volume convert {database.name} --to local-path --yes")

    def new_standby() -> str | None:
        states = [volume["status"].get("replication") for volume in get("rv")["items"] if volume.get("status", {}).get("phase") == "Pending"]
        return next((state["assignment"]["standby"]["node"] for state in states if state and state["assignment"]["mode"] == "Paired"), None)

    with ThreadPoolExecutor() as threads:
        conversion = threads.submit(cluster.sampan, f"volume convert {database.name} --to replicated --size 160Mi --yes")
        wait("the new volume is being filled", new_standby, 0.2)
        standby = cluster.guests[new_standby() or database.pair()[1].name]
        standby.plug(False)
        time.sleep(10)
        standby.plug(True)
        conversion.result()
    cluster.sampan("volume trash --empty --yes")


def a_snapshot_is_restored(database: Database) -> None:
    cluster = database.cluster
    cluster.sampan(f"backup setup {cluster.serve_repository()}")
    saved = set(database.commits())
    assert "frozen snapshot" in cluster.sampan(f"volume backup {database.name}")
    database.await_commits()
    cluster.sampan(f"volume restore {database.name} --yes")
    lost = database.lost()
    assert lost and not lost & saved
    database.given_up |= lost


def an_update_is_undone(database: Database) -> None:
    cluster = database.cluster
    if not cluster.repository:
        cluster.sampan(f"backup setup {cluster.serve_repository()}")
    cluster.sampan(f"volume backup {database.name}")

    def image() -> str:
        statuses = get(f"pod {database.name}-0").get("status", {}).get("containerStatuses", [])
        return "".join(status["image"] for status in statuses if status["ready"])

    saved = set(database.commits())
    shell(f"kubectl set image statefulset/{database.name} db={NEXT_IMAGE}")
    wait("the new image runs", lambda: image() == NEXT_IMAGE, 2)
    before = set(database.commits())
    database.await_commits()
    migrated = set(database.commits()) - before

    cluster.sampan(f"undo statefulset/{database.name} --yes")
    wait("the old image runs", lambda: image() == IMAGE, 2)
    lost = database.lost()
    assert migrated <= lost and not lost & saved, (migrated, lost)
    database.given_up |= lost
    shell(f"kubectl set image statefulset/{database.name} db={IMAGE}")


def a_revoked_primary_is_replaced_and_uninstalls(database: Database) -> None:
    cluster, (primary, standby), image = database.cluster, database.pair(), image_of(database)
    cluster.sampan(f"node revoke {primary.name}")
    database.await_commits(standby)
    primary.run("touch /run/stopped && sampan uninstall")
    primary.run(f"[ ! -e /proc/drbd ] && [ ! -e /run/sampan-replicas ] && [ -z \"$(/sbin/losetup)\" ] && [ -f {image} ]")


def a_snapshot_is_restored_without_a_second_node(database: Database) -> None:
    """The last step has left two nodes, of which one now dies for good while the other loses its disk."""
    primary, standby = database.pair()
    saved = set(database.commits()) - database.given_up
    database.cluster.sampan(f"volume backup {database.name}")
    primary.power_off()
    standby.power_off()
    standby.replace_ssd()
    standby.power_on()
    wait("the loss is known", lambda: f"node {standby.name} has lost its copy" in database.volumes()[0]["status"]["message"])
    database.cluster.sampan(f"volume restore {database.name} --yes")
    assert database.path().startswith("/ssd/storage/pvc-") and not database.lost() & saved


STEPS = [
    only_the_peer_reaches_the_port,
    the_size_is_enforced_and_grows,
    a_growth_ends_at_the_next_connection,
    an_image_that_the_standby_cannot_get_is_reported,
    a_drain_switches_over,
    a_drain_waits_for_a_slow_disk,
    a_stuck_switchover_is_forced,
    it_moves_to_a_third_node,
    a_copy_that_stays_away_is_rebuilt,
    a_comparison_finds_a_changed_block,
    the_disk_of_a_dead_node_goes_into_another_machine,
    a_stale_copy_waits_for_the_owner,
    a_restored_cluster_takes_the_roles_from_the_disks,
    it_converts_and_back,
    a_conversion_survives_a_loose_cable,
    a_deleted_claim_returns_from_the_trash,
    a_snapshot_is_restored,
    an_update_is_undone,
    a_revoked_primary_is_replaced_and_uninstalls,
]


def run(cluster: Cluster, names: list[str]) -> None:
    """Runs the named steps, or all."""
    known = {step.__name__: step for step in STEPS}
    steps = [known[name] for name in names] or STEPS
    database = Database(cluster, "app")
    database.await_health()
    for step in steps:
        say(step.__name__.replace("_", " "))
        step(database)
        database.await_health()
        database.check()
        database.check_copies()
    if steps[-1] is a_revoked_primary_is_replaced_and_uninstalls:
        a_snapshot_is_restored_without_a_second_node(database)
    say("all steps passed")
