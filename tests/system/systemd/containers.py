"""What the container engines need on these machines."""

# The machines' own root is an overlay, and their cgroups have no controllers.
PODMAN_SETTINGS = {
    "/etc/containers/storage.conf": """
[storage]
driver = "vfs"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
""",
    "/etc/containers/containers.conf": """
[containers]
pids_limit = 0
default_ulimits = []
keyring = false
[engine]
runtime = "runc"
[network]
network_backend = "netavark"
""",
}
DOCKER_SETTINGS = {"/etc/docker/daemon.json": '{"storage-driver": "vfs"}'}
