"""What 32 bits must not change: the protocols between nodes, dates after 2038, and files above 4 GiB."""
import json
import os
import subprocess
from pathlib import Path

from machines import LAPTOP_ADDRESS, Board, attempt, say, shell, wait
from steps import check_node, copy_image_script, install_from_laptop, page


def join_amd64_server(board: Board, executable: Path, server_executable: Path) -> None:
    work = Path.cwd()
    options = f"server --disable-agent --data-dir={work}/server --write-kubeconfig={work}/amd64.yaml --node-ip={LAPTOP_ADDRESS}"
    os.environ["KUBECONFIG"] = f"{work}/amd64.yaml"
    with open("server.log", "w") as log:
        server = subprocess.Popen([server_executable, *options.split()], stdout=log, stderr=log)
    try:
        wait("the server is ready", lambda: attempt("kubectl get --raw /readyz").stdout == "ok")
        token = f"$({server_executable} token create --data-dir={work}/server)"
        install_from_laptop(executable, "agent", f"SAMPAN_URL=https://{LAPTOP_ADDRESS}:6443 SAMPAN_TOKEN={token}")
        check_node(board)

        board.run("packaging/web-image.sh busybox:1.36 >web.tar && sudo mv web.tar /var/lib/sampan/agent/images/")
        shell("kubectl run web --image=busybox:1.36 --port=8080 --expose && kubectl wait --for=condition=Ready --timeout=10m pod/web")
        # That takes the server's tunnel to the board, and the board's DNS and Service rules.
        fetch = "kubectl exec web -- wget -q -O - http://web.default.svc.cluster.local:8080"
        wait("the Pod reaches itself by its Service's name", lambda: attempt(fetch).stdout == "web\n")
        board.run("sudo sampan uninstall --purge --yes")
    finally:
        server.kill()
        server.wait()


def run_app_in_2040(board: Board, executable: Path) -> None:
    # A 32-bit kernel would not take this date from a hardware clock.
    board.run("sudo date -s 2040-06-01")
    install_from_laptop(executable)
    board.run("packaging/web-image.sh busybox:1.36 | sudo sampan image import -")

    service = {"image": "busybox:1.36", "command": "httpd -f -h /data -p 8080", "ports": ["8080:8080"], "volumes": ["./data:/data"]}
    board.run("mkdir -p films/data && cd films && cat >compose.yaml", json.dumps({"services": {"web": service}}))
    board.run("cd films && echo film >data/index.html && truncate -s 5G data/large && sudo sampan compose up")
    wait("the app answers", lambda: page(8080) == "film\n")

    os.environ["KUBECONFIG"] = str(Path("2040.yaml").resolve())
    shell("ssh pi@pi1 sudo sampan kubeconfig >$KUBECONFIG")
    # For the laptop, the board's certificates are not yet valid.
    kubectl = "kubectl --insecure-skip-tls-verify -n films"
    pod = json.loads(shell(f"{kubectl} get pods -o json"))["items"][0]
    assert pod["metadata"]["creationTimestamp"].startswith("2040-"), pod
    assert pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"].startswith("2040-"), pod
    assert shell(f"{kubectl} exec {pod['metadata']['name']} -- stat -c %s /data/large") == f"{5 << 30}\n"


def run(board: Board, executable: Path, server_executable: Path) -> None:
    board.power_on()
    copy_image_script(board)
    join_amd64_server(board, executable, server_executable)
    say("joined an amd64 server")
    run_app_in_2040(board, executable)
    say("ran an app in 2040")
