"""Runs the application in containers of Docker and Podman, with a published port. Each engine runs
on a machine of the test.
"""

import contextlib

from bed import Bed
from lifecycle import WEB, start_small
from load import no_plain_answers
from machines import Machine, at_once, expect

# The machines' own root is an overlay, and their cgroups have no controllers.
SETTINGS = {
    "/etc/docker/daemon.json": '{"storage-driver": "vfs"}',
    "/etc/containers/storage.conf": '[storage]\ndriver = "vfs"\nrunroot = "/run/containers/storage"\ngraphroot = "/var/lib/containers/storage"',
    "/etc/containers/containers.conf": '[containers]\npids_limit = 0\ndefault_ulimits = []\nkeyring = false\n[network]\nnetwork_backend = "netavark"',
}
IMAGE = "mkdir -p image/www; cp /bin/busybox image/; echo hello from a container on $(hostname) > image/www/index.html; tar -cf image.tar -C image ."


def engine(machine: Machine) -> str:
    return machine.name.split("-")[0]


def publish(machine: Machine, options: str) -> None:
    machine.succeeds(f"{engine(machine)} kill web; {engine(machine)} rm web")
    machine.run(
        f"{engine(machine)} run -d --name web --restart always --stop-signal KILL {options} localhost/web /busybox httpd -f -h /www"
    )


def run(bed: Bed) -> None:
    node, app, hosts = start_small(bed, "docker-1", "podman-1")
    docker = hosts[0]

    def serves(what: str) -> None:
        for machine in hosts:
            app.wait_for(
                f"for _ in $(seq 6); do curl -s --max-time 5 {WEB} || true; done | grep {machine.name}"
            )
        with bed.phase(f"call the containers {what}", (app, WEB)):
            app.run(f"for _ in $(seq 50); do curl -sf --max-time 30 {WEB}; done")

    with bed.phase("publish a port with Docker and with Podman, and join"):
        bed.install([], hosts)
        for machine in hosts:
            for path, text in SETTINGS.items():
                machine.write(path, text)
        docker.run("systemctl enable --now docker")
        for machine in hosts:
            machine.run(f"{IMAGE}; {engine(machine)} import image.tar localhost/web")
            publish(machine, "-p 8080:80")
            node.wait_for(f"curl -sf --max-time 5 {machine.address}:8080")
        bed.type(node, "ikadactl enroll web --port 8080")
        at_once(lambda machine: bed.type(machine, "ikada-dp join TOKEN --transparent-proxy"), hosts)
    with contextlib.ExitStack() as stack:
        for machine in hosts:
            stack.enter_context(no_plain_answers(machine))
        serves("from the mesh only")
        with bed.phase("restart Docker, and reboot its machine"):
            docker.run("systemctl restart docker")
            docker.reboot()
        serves("after the reboot")
        with bed.phase("move to a new network, and publish on one address"):
            for machine in hosts:
                machine.run(f"{engine(machine)} network create --subnet 198.51.100.0/24 shop")
                publish(machine, f"--network shop -p {machine.address}:8080:80")
        serves("on the new network")
        with bed.phase("the sidecar reports a rule that precedes ours"):
            docker.run("iptables -t raw -I PREROUTING -p tcp --dport 8080 -j NOTRACK")
            docker.wait_for(
                "journalctl --unit ikada-dp@web | grep 'precede the transparent proxy rules.*--dport 8080'"
            )
    with bed.phase("containerd and Docker know the control plane's image by its name"):
        docker.run(
            "ctr images import --no-unpack /mnt/packages/*.oci.tar; docker load -i /mnt/packages/*.oci.tar"
        )
        [name] = docker.run("ctr images list --quiet | grep ikada").split()
        expect(name.startswith("docker.io/library/ikada-cp:"), f"containerd calls the image {name}")
        docker.run(f"docker run --rm --network none {name.rpartition('/')[2]} --version")
