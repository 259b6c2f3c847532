"""The control-plane twin: workloads, Services, budgets, claims and owners on simulated kubelets."""
from control_plane.generate import generate
from control_plane.perform import needs_heartbeats, perform
from control_plane.servers import SampanServer, UpstreamServer
from sides import Twin

TWIN = Twin(generate, perform, upstream=UpstreamServer, sampan=SampanServer, batch_size=150, batch_key=needs_heartbeats,
            upstream_repeats=4)
