"""`kubectl exec`, `cp` and `port-forward`."""
import subprocess

from machines import CORE, sh, until
from node import Area, Node, UpstreamNode, pod_spec
from stopwatch import Stopwatch

SERVER = ("/busybox mkdir /bin /www; /busybox --install -s /bin; truncate -s 200M /www/large; echo >/www/small; "
          "exec /busybox httpd -f -h /www -p 8080")


def measure(node: Node, stopwatch: Stopwatch) -> None:
    node.create(CORE + "pods", "web", pod_spec(command=["/busybox", "sh", "-c", SERVER]))
    sh("kubectl wait --for=condition=Ready --timeout=5m pod/web; truncate -s 200M ~/large")
    stopwatch.calibrate()

    stopwatch.time("exec of `true`", "kubectl exec web -- true", repeats=10)
    stopwatch.time("exec, 200 MB out", "kubectl exec web -- cat /www/large >/dev/null")
    # Upstream ends the input early if the command closes its output.
    stopwatch.time("exec, 200 MB in", "kubectl exec -i web -- sh -c 'cat >/dev/null; echo' <~/large")
    stopwatch.time("cp, 200 MB out", "kubectl cp web:www/large ~/copy", prepare="rm -f ~/copy")
    stopwatch.time("cp, 200 MB in", "kubectl cp ~/large web:/copy", prepare="kubectl exec web -- rm -f /copy")

    with subprocess.Popen(["kubectl", "port-forward", "web", "9000:8080"], stdout=subprocess.DEVNULL) as forward:
        try:
            fetch = "curl --fail --silent --output /dev/null 127.0.0.1:9000"
            until(lambda: sh(f"{fetch}/small && echo open || true"))
            stopwatch.time("port-forward, a new connection", f"{fetch}/small", repeats=10)
            stopwatch.time("port-forward, 200 MB", f"{fetch}/large")
        finally:
            forward.kill()


AREA = Area(measure, UpstreamNode)
