// The demo mesh of `make demo-gui`, as the tests drive it.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";

const PROGRAMS =
  process.env.IKADA_BIN_DIR ?? resolve(import.meta.dirname, "../../../../target/debug");

/** What `demo-gui --json` prints. */
interface Addresses {
  /** The API of each node of the global. */
  global: [string, string, string];
  zones: { east: string; west: string };
  /** The URL of each outbound, by client and service. */
  calls: Record<string, Record<string, string>>;
  token: string;
}

export interface Shop extends Addresses {
  /** Runs a command of the demo, such as `kill global-3` or `cut west`. */
  command(line: string): Promise<void>;
  /**
   * Sends a real request from a client's proxy to a service, and gives its status, or 0 if there is
   * no answer.
   */
  call(client: string, service: string): Promise<number>;
  /**
   * Sends a request to the global's API, or to a whole URL, as the administrator. It throws unless
   * the request succeeds.
   */
  api<T>(method: string, path: string, body?: object): Promise<T>;
}

function shopAt(addresses: Addresses, command: Shop["command"]): Shop {
  return {
    ...addresses,
    command,
    async call(client, service) {
      const url = addresses.calls[client]?.[service];
      if (!url) throw new Error(`${client} has no outbound to ${service}`);
      const response = await fetch(url).catch(() => undefined);
      await response?.body?.cancel();
      return response?.status ?? 0;
    },
    async api(method, path, body) {
      const response = await fetch(new URL(path, addresses.global[0]), {
        method,
        headers: { "content-type": "application/json" },
        body: JSON.stringify(body),
      });
      if (!response.ok)
        throw new Error(`${method} ${path}: ${response.status} ${await response.text()}`);
      return response.json();
    },
  };
}

/**
 * Runs the shop while `use` runs. With IKADA_DEMO, a file with the first line of `demo-gui --json`,
 * it uses that running one instead.
 */
export async function withShop(use: (shop: Shop) => Promise<void>) {
  if (process.env.IKADA_DEMO) {
    const [addresses = ""] = readFileSync(process.env.IKADA_DEMO, "utf8").split("\n");
    return use(
      shopAt(JSON.parse(addresses), () =>
        Promise.reject(
          new Error("This test breaks the mesh, so it needs its own. Unset IKADA_DEMO."),
        ),
      ),
    );
  }
  const demo = spawn(join(PROGRAMS, "demo-gui"), ["--json"]);
  await once(demo, "spawn");
  const [closed, log] = [once(demo, "close"), [] as Buffer[]];
  demo.stderr.on("data", (piece) => log.push(piece));
  const lines = createInterface({ input: demo.stdout })[Symbol.asyncIterator]();
  const nextLine = async (): Promise<string> => {
    const { done, value } = await lines.next();
    if (!done) return value;
    await closed;
    throw new Error(`demo-gui has exited:\n${Buffer.concat(log)}`);
  };
  const command = async (line: string) => {
    demo.stdin.write(`${line}\n`);
    const answer = await nextLine();
    if (answer !== "ok") throw new Error(`${line}: ${answer}`);
  };
  try {
    await use(shopAt(JSON.parse(await nextLine()), command));
  } finally {
    // The demo stops when its input ends, so it also does if this process is killed.
    demo.stdin.end();
    await closed;
  }
}
