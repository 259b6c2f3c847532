"""The Compose twin: projects under Sampan and under Docker, made of the keys that public files use."""
from compose.generate import count_services, generate
from compose.perform import perform
from compose.systems import DockerHost, SampanHost
from sides import Twin

TWIN = Twin(generate, perform, upstream=DockerHost, sampan=SampanHost, batch_size=40, unit="services",
            count_units=count_services)
