"""A company's machines as they run without a mesh. Their software knows only addresses and the
company's host names, and decides by its client's address.

    desk-1, guest-1 ─► web-1 nginx ─► app-1 Apache, Redis
                    └► db-1 PostgreSQL, MariaDB, NFS, SSH, an exporter ◄─ db-2 the replica

`desk-1` is admitted everywhere, and `guest-1` nowhere. The user `report` of `web-1` has a job that
rarely calls PostgreSQL. `legacy-1` can have no sidecar. It calls PostgreSQL, scrapes the exporter,
and checks nginx from a second address, as a load balancer would.
"""

from dataclasses import dataclass

from tests.system.harness.systemd import Network, SystemdMachine, in_parallel

# Every call carries this word, so that a packet capture shows whether it can be read.
MARKER = "unencrypted"
POSTGRES = "/etc/postgresql/*/main"
PSQL = "/usr/lib/postgresql/*/bin/psql -U postgres -qAt"
BALANCER_ADDRESS = "192.0.2.33"
# The files of all applications, and the rules of the host's firewall.
CONFIGURATION = (
    "find /etc/nginx /etc/apache2 /etc/postgresql /etc/redis /etc/mysql /etc/ganesha /etc/ssh "
    "/etc/nftables.conf /etc/hosts /etc/resolv.conf /usr/local/lib -type f "
    "-exec sha256sum {} + | sort; "
    "nft --stateless list table inet filter 2>/dev/null || true"
)

NGINX = """
upstream app {{ server {app}:8080; }}
log_format decisions '$remote_addr $uri $status';
server {{
  listen 80;
  access_log /var/log/nginx/decisions.log decisions;
  keepalive_time 5s;
  allow {desk};
  allow {balancer};
  deny all;
  location / {{ proxy_pass http://app; }}
}}
"""
APACHE = """
<VirtualHost *:8080>
  DocumentRoot /var/www/html
  CustomLog /var/log/apache2/decisions.log "%a %U %>s"
</VirtualHost>
"""
# The first accepts by default, and the second drops by default.
REDIS_FIREWALL = """
table inet filter {{
  chain input {{
    type filter hook input priority filter
    iif lo accept
    tcp dport 6379 ip saddr != {desk} reject with tcp reset
  }}
}}
"""
DATABASE_FIREWALL = """
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop
    ct state established,related accept
    iif lo accept
    tcp dport { 22, 2049, 3306, 5432, 9100 } accept
    tcp dport { 9901, 9903 } accept comment "the admin ports of two sidecars"
  }
}
"""
# Like the kernel's server, it admits a client by its address and only from a privileged port.
GANESHA = """
NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }}
NFSV4 {{ Graceless = true; }}
EXPORT {{
  Export_Id = 1; Path = /share; Pseudo = /share; SecType = sys; PrivilegedPort = true;
  Squash = none; Access_Type = none;
  FSAL {{ Name = MEM; }}
  CLIENT {{ Clients = {desk}; Access_Type = RW; }}
}}
"""
EXPORTER = """
[Service]
ExecStart=/usr/bin/python3 /mnt/guest/app.py 9100
User=nobody
"""


@dataclass(frozen=True)
class Call:
    """A command, and what it prints without a mesh."""

    name: str
    client: SystemdMachine
    command: str
    expected: str


class Estate:
    def __init__(self, network: Network) -> None:
        self.machines = network.add(
            "desk-1", "guest-1", "web-1", "app-1", "db-1", "db-2", "legacy-1"
        )
        *self.adoptable, self.legacy = self.machines
        self.desk, self.guest, self.web, self.app, self.primary, self.replica = self.adoptable

        self.legacy.run(f"ip address add {BALANCER_ADDRESS}/24 dev eth0")
        self.web.run("useradd --system report")

        starts = [self.start_nginx, self.start_apache_and_redis, self.start_databases]
        in_parallel(lambda start: start(), starts)

    def start_nginx(self) -> None:
        site = NGINX.format(app=self.app.address, desk=self.desk.address, balancer=BALANCER_ADDRESS)
        self.web.write("/etc/nginx/sites-enabled/default", site)
        self.web.run("systemctl enable --now nginx")

    def start_apache_and_redis(self) -> None:
        self.app.write("/etc/apache2/ports.conf", "Listen 8080")
        self.app.write("/etc/apache2/sites-available/000-default.conf", APACHE)
        self.app.write("/etc/nftables.conf", REDIS_FIREWALL.format(desk=self.desk.address))
        self.app.run(
            f"echo hello | tee /var/www/html/index.html /var/www/html/{MARKER}",
            "printf 'bind 0.0.0.0\\nprotected-mode no\\n' >> /etc/redis/redis.conf",
            "systemctl enable --now nftables apache2 redis-server",
        )

    def start_databases(self) -> None:
        desk = self.desk.address
        clients = (desk, self.web.address, self.legacy.address)
        self.primary.write("/usr/local/lib/systemd/system/exporter.service", EXPORTER)
        self.primary.write("/etc/nftables.conf", DATABASE_FIREWALL)
        self.primary.write("/etc/ganesha/ganesha.conf", GANESHA.format(desk=desk))
        self.primary.write("/etc/mysql/mariadb.conf.d/99-listen.cnf", "[mysqld]\nbind-address=*")
        self.primary.run(
            f"cd {POSTGRES}",
            "printf \"listen_addresses = '*'\\nssl = off\\n\" > conf.d/listen.conf",
            *(f"echo host all postgres {it}/32 trust >> pg_hba.conf" for it in clients),
            f"echo host replication postgres {self.replica.address}/32 trust >> pg_hba.conf",
            "echo skip-name-resolve >> /etc/mysql/mariadb.conf.d/99-listen.cnf",
            f"echo 'DenyUsers *@{self.guest.address}' > /etc/ssh/sshd_config.d/guests.conf",
            "systemctl enable --now nftables postgresql mariadb nfs-ganesha",
            "systemctl start exporter",
            "systemctl reload ssh",
            f"mariadb -e \"create user shop@'{desk}'\"",
            "cd /; runuser -u postgres -- psql -c 'create table orders (id serial)'",
        )
        self.replica.run(
            "data=$(echo /var/lib/postgresql/*/main); rm -r $data",
            f"cd {POSTGRES}",
            "printf \"listen_addresses = '*'\\nssl = off\\n\" > conf.d/listen.conf",
            "echo wal_retrieve_retry_interval = 500ms >> conf.d/listen.conf",
            f"echo host all postgres {desk}/32 trust >> pg_hba.conf",
            "cd /; runuser -u postgres -- pg_basebackup --write-recovery-conf --checkpoint fast "
            f"--host {self.primary.address} --pgdata $data",
            "systemctl enable --now postgresql",
        )

    def run_job(self) -> None:
        """Fails unless PostgreSQL answers the job, and sees its machine's address."""
        query = f"{PSQL} -h db-1 -c 'select inet_client_addr()'"
        assert self.web.run(f"cd /; runuser -u report -- {query}") == self.web.address

    def configuration(self) -> dict[str, str]:
        return {machine.name: machine.run(CONFIGURATION) for machine in self.machines}

    def logged_decisions(self) -> set[str]:
        """Returns what the web servers have logged since the last call: address, path, status."""
        found = set()
        for machine, server in ((self.web, "nginx"), (self.app, "apache2")):
            log = f"/var/log/{server}/decisions.log"
            lines = machine.run(f"cp {log} seen; : > {log}; sort -u seen").splitlines()
            found |= {f"{server} {line}" for line in lines}
        return found

    def calls(self) -> list[Call]:
        desk = self.desk
        guest = self.guest
        app = self.app
        legacy = self.legacy
        status = "curl -s -o /dev/null -w '%{http_code}'"
        nginx = f"{status} web-1.example.org/{MARKER}"
        apache = f"{status} {app.address}:8080/server-status"
        # A client with a sidecar learns of a refusal only after its connection has opened.
        redis = (
            f"redis-cli -h app-1.example.org <<< $'echo {MARKER}\\nclient info' 2>&1 "
            "| grep -oP ' addr=\\K[0-9.]+' || echo rejected"
        )
        postgres = f"{PSQL} -h {self.primary.address} -c 'select inet_client_addr() as {MARKER}'"
        mariadb = f"mariadb -h db-1.example.org -u shop -Ne 'select user() as {MARKER}'"
        replicated = (
            f"id=$({PSQL} -h db-1 -c 'insert into orders default values returning id') || exit\n"
            f'query="select count(*) as {MARKER} from orders where id = $id"\n'
            f'until found=$({PSQL} -h db-2 -c "$query") || exit; [ $found = 1 ]\n'
            "do sleep 0.2; done\n"
            f"{PSQL} -h db-1 -c 'select inet_client_addr()'"
        )
        nfs = "nfs-ls 'nfs://db-1/share?version=4' > /dev/null 2>&1 && echo listed || echo rejected"
        ssh = "ssh db-1 'echo ${SSH_CLIENT%% *}' 2> /dev/null || echo rejected"
        return [
            Call("nginx", desk, nginx, "200"),
            Call("nginx-banned", guest, nginx, "403"),
            Call("status-page", desk, apache, "403"),
            Call("status-page-local", app, f"{status} localhost:8080/server-status", "200"),
            Call("redis", desk, redis, desk.address),
            Call("redis-firewalled", guest, redis, "rejected"),
            Call("postgres", desk, postgres, desk.address),
            Call(
                "postgres-unlisted",
                guest,
                f"{postgres} 2>&1 | grep -o 'no pg_hba.conf entry for host \"[0-9.]*\"'",
                f'no pg_hba.conf entry for host "{guest.address}"',
            ),
            Call("replica", desk, replicated, desk.address),
            Call("mariadb", desk, mariadb, f"shop@{desk.address}"),
            Call(
                "mariadb-unlisted",
                guest,
                f"{mariadb} 2>&1 | grep -o \"Host '.*' is not allowed\"",
                f"Host '{guest.address}' is not allowed",
            ),
            Call("nfs", desk, nfs, "listed"),
            Call("nfs-unlisted", guest, nfs, "rejected"),
            Call("ssh", desk, ssh, desk.address),
            Call("ssh-denied", guest, ssh, "rejected"),
            Call("legacy", legacy, postgres, legacy.address),
            Call("scrape", legacy, "curl -sS db-1:9100/client", legacy.address),
            Call("health-check", legacy, f"{nginx} --interface {BALANCER_ADDRESS}", "200"),
        ]
