// Single nodes for the tests that need other settings than the demo mesh has, or that stop their
// node.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer, request, type Server } from "node:http";
import { type AddressInfo, Server as Listener, type ListenOptions } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { buffer } from "node:stream/consumers";
import { expect } from "@playwright/test";

const ROOT = resolve(import.meta.dirname, "../../../..");
const PROGRAMS = process.env.IKADA_BIN_DIR ?? join(ROOT, "target/debug");
const ENVOY = process.env.IKADA_ENVOY ?? join(ROOT, ".venv/envoy");

/**
 * These ports lie between those of `crates/testing/testkit/src/ports.rs` and the kernel's ephemeral ports,
 * which any connection may take.
 */
const [FIRST_PORT, PORTS] = [32_000, 768];
let nextPort = process.pid;

async function listener(address: ListenOptions): Promise<Listener | undefined> {
  const server = new Listener().unref();
  return once(server.listen(address), "listening").then(
    () => server,
    () => undefined,
  );
}

/**
 * Returns a port that is free on all addresses. On Linux, an abstract socket claims it until this
 * process exits.
 */
export async function freePort(): Promise<number> {
  for (let tried = 0; tried < PORTS; tried++) {
    const port = FIRST_PORT + (nextPort++ % PORTS);
    const claimed =
      process.platform !== "linux" || (await listener({ path: `\0ikada-test-port-${port}` }));
    const probe = claimed && (await listener({ port }));
    if (probe) return once(probe.close(), "close").then(() => port);
  }
  throw new Error(`no port between ${FIRST_PORT} and ${FIRST_PORT + PORTS} is free`);
}

/** Ends a process as a crash does. */
export async function kill(child: ChildProcess) {
  if (child.kill("SIGKILL")) await once(child, "exit");
}

/** The processes and servers of a test file. */
export class Bed {
  private readonly folder = mkdtempSync(join(tmpdir(), "ikada-gui-"));
  /** Each process, with the URL that answers when it is ready. */
  private readonly children = new Map<ChildProcess, string>();
  private readonly servers: Server[] = [];

  file(name: string, content: string): string {
    writeFileSync(join(this.folder, name), content);
    return join(this.folder, name);
  }

  private async start(
    program: string,
    args: string[],
    readyUrl: string,
    variables = {},
  ): Promise<ChildProcess> {
    const env = { ...process.env, ...variables };
    const child = spawn(program, args, {
      cwd: this.folder,
      env,
      stdio: ["ignore", "ignore", "pipe"],
    });
    this.children.set(child, readyUrl);
    let log = "";
    child.stderr.on("data", (piece) => {
      log += piece;
    });
    const state = async () => ((await fetch(readyUrl).catch(() => undefined))?.ok ? "ready" : log);
    await expect.poll(state, { timeout: 60_000, intervals: [100] }).toBe("ready");
    return child;
  }

  /** Starts a zone whose API has this port. A direct request to it is an administrator's. */
  async node(
    port: number,
    {
      apiServer = {},
      raft = {},
      ...settings
    }: { apiServer?: object; raft?: object; [section: string]: unknown },
  ) {
    const diagnostics = await freePort();
    const all = {
      apiServer: {
        http: { interface: "127.0.0.1", port },
        https: { enabled: false },
        ...apiServer,
      },
      dpServer: { port: await freePort() },
      diagnostics: { serverPort: diagnostics },
      monitoringAssignmentServer: { enabled: false },
      raft: {
        dataDir: `data-${port}`,
        newCluster: !("join" in raft),
        listen: `127.0.0.1:${await freePort()}`,
        ...raft,
      },
      ...settings,
    };
    const args = ["run", "--config-file", this.file(`${port}.yaml`, JSON.stringify(all))];
    return this.start(join(PROGRAMS, "ikada-cp"), args, `http://127.0.0.1:${diagnostics}/ready`);
  }

  /** Starts a node again after `kill`, with its ports and its data. */
  restart(node: ChildProcess) {
    return this.start(node.spawnfile, node.spawnargs.slice(1), this.children.get(node) ?? "");
  }

  /** Starts a global that admits zones without a token, and returns its address for them. */
  async global(port: number, settings: object = {}): Promise<string> {
    const grpcPort = await freePort();
    const multizone = { global: { kds: { grpcPort, auth: { type: "none" } } } };
    await this.node(port, { mode: "global", multizone, ...settings });
    return `grpcs://localhost:${grpcPort}`;
  }

  /** Starts a zone of stock Kuma from KUMA_DIR. */
  async kumaZone(port: number, name: string, globalAddress: string) {
    const diagnostics = await freePort();
    const settings = {
      general: { workDir: join(this.folder, name) },
      apiServer: { http: { interface: "127.0.0.1", port }, https: { enabled: false } },
      dpServer: { port: await freePort() },
      diagnostics: { serverPort: diagnostics },
      interCp: { server: { port: await freePort() }, catalog: { instanceAddress: "127.0.0.1" } },
      monitoringAssignmentServer: { enabled: false },
      reports: { enabled: false },
      multizone: { zone: { name, globalAddress, kds: { tlsSkipVerify: true } } },
    };
    const args = ["run", "--config-file", this.file(`${name}.yaml`, JSON.stringify(settings))];
    const program = resolve(process.env.KUMA_DIR ?? "", "bin/kuma-cp");
    return this.start(program, args, `http://127.0.0.1:${diagnostics}/ready`);
  }

  /** Starts a sidecar with Envoy, for the zone with these ports. */
  async sidecar(zone: { api: number; proxies: number }, mesh: string, name: string) {
    const networking = {
      address: "127.0.0.2",
      admin: { port: await freePort() },
      inbound: [
        {
          port: await freePort(),
          serviceAddress: "127.0.0.1",
          servicePort: zone.api,
          tags: { "kuma.io/service": name },
        },
      ],
    };
    const labels = { "kuma.io/workload": name };
    const dataplane = JSON.stringify({ type: "Dataplane", mesh, name, labels, networking });
    const bound = { mesh, name, workload: name, validFor: "1h" };
    const token = await admin(zone.api, "POST", "/tokens/dataplane", bound);
    const readiness = await freePort();
    const args = [
      ...["run", "--cp-address", `https://localhost:${zone.proxies}`, "--skip-verify"],
      ...["--binary-path", ENVOY, "--concurrency", "1", "--dns-enabled=false"],
      ...["--dataplane-file", this.file(`${name}.json`, dataplane)],
      ...["--dataplane-token-file", this.file(`${name}.token`, token)],
      ...["--work-dir", join(this.folder, name)],
    ];
    const variables = { KUMA_READINESS_PORT: String(readiness) };
    return this.start(
      join(PROGRAMS, "ikada-dp"),
      args,
      `http://127.0.0.1:${readiness}/ready`,
      variables,
    );
  }

  /** Starts the provider of tests/fixtures/oidc, and returns its settings for a node. */
  async provider(redirectUri: string) {
    const port = await freePort();
    const issuer = `http://127.0.0.1:${port}`;
    const args = [
      join(ROOT, "tests/fixtures/oidc/provider.mjs"),
      process.env.IKADA_OIDC_DIR ?? join(ROOT, ".venv/oidc"),
      String(port),
      redirectUri,
    ];
    await this.start(process.execPath, args, `${issuer}/.well-known/openid-configuration`);
    return {
      issuer,
      clientId: "ikada",
      clientSecretFile: this.file("oidc.secret", "secret: with+odd%characters"),
    };
  }

  /**
   * Starts a reverse proxy that serves a node below a prefix and nothing else, and returns that
   * URL. One that `buffers` passes a response on only when it has ended.
   */
  async reverseProxy(prefix: string, port: number, { buffers = false } = {}): Promise<string> {
    const server = createServer((incoming, outgoing) => {
      if (!incoming.url?.startsWith(`${prefix}/`)) return void outgoing.writeHead(404).end();
      const headers = { ...incoming.headers, "x-forwarded-for": "192.0.2.1" };
      const upstream = request(
        {
          host: "127.0.0.1",
          port,
          method: incoming.method,
          path: incoming.url.slice(prefix.length),
          headers,
        },
        (response) => {
          outgoing.writeHead(response.statusCode ?? 502, response.headers);
          response.on("error", () => outgoing.destroy());
          if (!buffers) return void response.pipe(outgoing);
          buffer(response).then(
            (body) => outgoing.end(body),
            () => outgoing.destroy(),
          );
        },
      );
      upstream.on("error", () =>
        outgoing.headersSent ? outgoing.destroy() : outgoing.writeHead(502).end(),
      );
      outgoing.on("close", () => upstream.destroy());
      incoming.pipe(upstream);
    });
    this.servers.push(server);
    await once(server.listen(0, "127.0.0.1"), "listening");
    return `http://127.0.0.1:${(server.address() as AddressInfo).port}${prefix}`;
  }

  async close() {
    for (const server of this.servers) server.close().closeAllConnections();
    await Promise.all([...this.children.keys()].map(kill));
    rmSync(this.folder, { recursive: true, force: true });
  }
}

export const userToken = (port: number, name: string, group: string) =>
  admin(port, "POST", "/tokens/user", { name, groups: [group], validFor: "1h" });

/** Sends JSON to a node as its administrator, and returns the body of the response. */
export async function admin(
  port: number,
  method: string,
  path: string,
  body?: object,
): Promise<string> {
  const response = await fetch(`http://127.0.0.1:${port}${path}`, {
    method,
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
  });
  const text = await response.text();
  expect(response.ok, `${method} ${path}: ${text}`).toBe(true);
  return text;
}
