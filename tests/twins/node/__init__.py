"""The node twin: real Pods that combine volumes, users, probes, hooks and sidecars, and then meet second events."""
from node.generate import generate
from node.perform import perform
from node.systems import SampanNode, UpstreamNode
from sides import Twin

TWIN = Twin(generate, perform, upstream=UpstreamNode, sampan=SampanNode, batch_size=50)
