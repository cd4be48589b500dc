import { describe, expect, test } from "vitest";
import { historyOf, record } from "./history";
import { CARD, type Layout, layOut } from "./layout";
import {
  byEnd,
  type Call,
  callHealth,
  indexOf,
  problemsOf,
  type Service,
  type ServiceMap,
  type Traffic,
} from "./model";
import { topScope } from "./ranking";
import { type Scene, sceneOf } from "./scene";
import { type Filters, MAX_CARDS, scopeOf, sortKey } from "./scope";
import { MAX_ZONE_PROXIES, type ZoneProxies, zoneProxyHealth } from "./zoneProxies";

const ALL: Filters = { search: "", zone: "", problems: false };

const http = (requests: number, errors = 0, forbidden = 0): Traffic => ({
  http: { requests, errors, forbidden, clientErrors: forbidden },
  ...{ connections: 0, failedConnections: 0, openConnections: 1, sentBytes: 0, receivedBytes: 0 },
});
const service = (name: string, zone = "east", rest: Partial<Service> = {}): Service => ({
  ...{
    id: name,
    name,
    zone,
    kind: "service",
    remote: false,
    proxies: { total: 1, online: 1, read: 1 },
  },
  ...rest,
});
const call = (from: string, to: string, rest: Partial<Call> = {}): Call => ({
  from,
  to,
  state: "active",
  declared: false,
  traffic: http(10),
  ...rest,
});
const mapOf = (nodes: Service[], edges: Call[], time = 0): ServiceMap => ({
  nodes,
  edges,
  time,
  statistics: "live",
  omittedEdges: 0,
  zones: [],
});

function draw(map: ServiceMap, filters: Partial<Filters> = {}): Scene {
  const index = indexOf(map);
  return sceneOf(index, scopeOf(index, { ...ALL, ...filters }));
}

const titles = (scene: Scene) => scene.cards.map((card) => card.title).sort();

function overlaps({ cards }: Layout): boolean {
  const all = [...cards.values()];
  return all.some((a, i) =>
    all
      .slice(0, i)
      .some((b) => Math.abs(a.x - b.x) < CARD.width && Math.abs(a.y - b.y) < CARD.height),
  );
}

const SHOP = mapOf(
  [
    service("web"),
    service("api"),
    service("cron"),
    service("any-db", "", { kind: "multiZone", members: ["db"] }),
    service("db", "west"),
    service("lone"),
  ],
  [
    call("web", "api"),
    call("api", "any-db", { traffic: http(10, 2) }),
    call("cron", "api", { verdict: "denied" }),
    call("api", "api"),
  ],
);

function large(name: (i: number) => string): ServiceMap {
  const nodes = Array.from({ length: 1000 }, (_, i) => service(name(i), i % 2 ? "east" : "west"));
  const edges = nodes.flatMap(({ id }, i) =>
    [1, 37, 411].map((step) => call(id, name((i + step) % 1000))),
  );
  return mapOf(nodes, edges);
}

test("a call's health says why it fails", () => {
  const health = (rest: Partial<Call>) => Object.values(callHealth(call("a", "b", rest))).join(" ");
  expect(health({ traffic: http(1000, 5) })).toBe("ok healthy");
  expect(health({ traffic: http(100, 2) })).toBe("warn 2.0% errors");
  expect(health({ traffic: http(10, 0, 10), verdict: "unknown" })).toBe("bad 100% forbidden");
  expect(
    health({ traffic: { ...http(0), http: null, connections: 4, failedConnections: 1 } }),
  ).toBe("bad 25% errors");
  expect(health({ verdict: "denied" })).toBe("bad denied");
  expect(health({ verdict: "denied", state: "declared" })).toBe("neutral denied");
  expect(health({ client: "a-1", state: "idle", traffic: http(0) })).toBe(
    "neutral checking permission",
  );
});

describe("calls without an answer", () => {
  const rates = { calls: 0, failed: 0, retries: 0, waiting: 0, failures: [] };

  test.each<[string, Partial<Call>]>([
    ["bad 100% errors", { rates: { ...rates, calls: 5, failed: 5 } }],
    ["bad 100% errors", { rates: { ...rates, calls: 5, failed: 5 }, state: "declared" }],
    ["bad 7 waiting", { rates: { ...rates, waiting: 7 } }],
    ["neutral 0.5% errors", { rates: { ...rates, calls: 200, failed: 1 } }],
    ["warn wrong clock", { fault: "wrong-clock" }],
    ["neutral measuring", { traffic: undefined }],
    ["neutral idle", { traffic: http(0) }],
  ])("make a line %s, and not healthy", (expected, rest) => {
    expect(Object.values(callHealth(call("a", "b", rest))).join(" ")).toBe(expected);
  });

  test("mark the card of the root as failing, and those of its callers as affected", () => {
    const affectedBy = { id: "db", name: "db", zone: "east", kind: "service" } as const;
    const card = (rest: Partial<Service>) => {
      const api = service("api", "east", { traffic: http(5), ...rest });
      return indexOf(
        mapOf(
          [api],
          [call("web", "api", { fault: "application-hangs", rates: { ...rates, waiting: 7 } })],
        ),
      ).health(api);
    };

    expect(card({ fault: "application-hangs" })).toEqual({
      tone: "bad",
      text: "application hangs",
    });
    expect(card({ affectedBy, traffic: http(5, 5) })).toEqual({
      tone: "warn",
      text: "affected by db",
    });
    expect(card({}).tone).toBe("ok");
  });
});

test("a service has a problem if its proxies or the calls to it fail", () => {
  const failing = [
    service("slow", "east", { traffic: http(100, 15) }),
    service("gone", "east", { health: { state: "failing", reason: "" } }),
  ];
  const found = problemsOf(indexOf(mapOf([...SHOP.nodes, ...failing], SHOP.edges))).map(
    ({ service, health }) => `${service.name} ${health.text}`,
  );
  expect(found).toEqual([
    "api calls from cron: denied",
    "any-db calls from api: 20% errors",
    "slow 15% errors",
    "gone down",
  ]);
});

describe("filters", () => {
  test("a focus passes through a multi-zone service in both directions", () => {
    expect(titles(draw(SHOP, { focus: { name: "db", zone: "", depth: 1 } }))).toEqual([
      "any-db",
      "api",
      "db",
    ]);
    expect(titles(draw(SHOP, { focus: { name: "web", zone: "", depth: 1 } }))).toEqual([
      "api",
      "web",
    ]);
    expect(titles(draw(SHOP, { focus: { name: "web", zone: "", depth: 2 } }))).toEqual([
      "any-db",
      "api",
      "db",
      "web",
    ]);
  });
  test("a search keeps the neighbours as context", () => {
    expect(draw(SHOP, { search: "CRO" }).cards.map((card) => [card.title, card.isContext])).toEqual(
      [
        ["api", true],
        ["cron", false],
      ],
    );
  });
  test("problems are the denied and the failing calls", () => {
    expect(draw(SHOP, { problems: true }).lines.map((line) => line.id)).toEqual([
      "api>any-db",
      "cron>api",
    ]);
  });
});

describe("a large map", { timeout: 120_000 }, () => {
  const schemes: Record<string, (i: number) => string> = {
    numbered: (i) => `svc-${String(i).padStart(4, "0")}`,
    "by team": (i) =>
      `${["billing", "search", "shop"][i % 3]}-${["api", "worker"][(i >> 2) % 2]}-${i}`,
    "with one large team": (i) => (i < 900 ? `a-${i}` : `t${i}-x`),
    "without separators": (i) => ((i * 7919) % 100_003).toString(36),
  };
  test.each(Object.entries(schemes))(
    "with names %s leads to every service through a few groups",
    (_, name) => {
      const map = large(name);
      const open = (filters: Partial<Filters>, depth: number): string[] => {
        const { cards } = draw(map, filters);
        expect(cards.length).toBeLessThanOrEqual(MAX_CARDS);
        expect(depth).toBeLessThanOrEqual(3);
        return cards
          .filter((card) => !card.isContext)
          .flatMap(({ id, zone, services, isGroup }) => {
            const keys = services.map(sortKey);
            return isGroup
              ? open({ zone, range: [keys[0] ?? "", keys.at(-1) ?? ""] }, depth + 1)
              : [id];
          });
      };
      expect(open({}, 0).sort()).toEqual(map.nodes.map((node) => node.id).sort());
    },
  );
  test("draws the failing and the heaviest calls, keeps them while rates waver, and counts the others", () => {
    const map = large((i) => `svc-${i}`);
    const top = (rate: (i: number) => number, drawn: string[] = []) => {
      const edges = map.edges.map((edge, i) => ({
        ...edge,
        traffic: i === 7 ? http(1, 1) : http(rate(i)),
      }));
      const index = indexOf({ ...map, edges });
      const whole = scopeOf(index, ALL);
      const scene = sceneOf(index, topScope(whole, new Set(drawn)) ?? whole, whole);
      return { ...scene, ids: scene.lines.map((line) => line.id) };
    };
    const first = top((i) => (i === 2000 ? 900 : 10 + (i % 7)));
    expect(first.ids).toEqual(
      expect.arrayContaining([7, 2000].map((i) => `${map.edges[i]?.from}>${map.edges[i]?.to}`)),
    );
    expect([
      first.lines.length + first.hiddenCalls,
      first.cards.length + first.hiddenServices,
    ]).toEqual([3000, 1000]);
    expect(layOut(first, true).routes?.size).toBe(first.lines.length);
    expect(top((i) => (i === 2000 ? 900 : 10 + (i % 5)), first.ids).ids).toEqual(
      expect.arrayContaining(first.ids),
    );
  });
  test("says how many calls leave an opened group", () => {
    const map = large((i) => `svc-${String(i).padStart(4, "0")}`);
    const { cards, lines, hiddenCalls } = draw(map, {
      zone: "east",
      range: ["svc-0001", "svc-0019"],
    });
    expect([cards.length, lines.length, hiddenCalls]).toEqual([10, 0, 60]);
  });
  test("keeps the service in focus out of the groups of its many callers", () => {
    const { nodes } = large((i) => `team${i % 5}-${i}`);
    const map = mapOf(
      [...nodes, service("auth")],
      nodes.map(({ id }) => call(id, "auth")),
    );
    const scene = draw(map, { focus: { name: "auth", zone: "", depth: 1 } });
    expect([...new Set(titles(scene))]).toEqual([
      "auth",
      "team0-*",
      "team1-*",
      "team2-*",
      "team3-*",
      "team4-*",
    ]);
    expect(scene.lines.map((line) => line.traffic?.http?.requests)).toEqual(Array(10).fill(1000));
  });
});

describe("the layout", { timeout: 120_000 }, () => {
  test("does not depend on the numbers or on the order of the answer", () => {
    const changed = mapOf(
      SHOP.nodes.toReversed(),
      SHOP.edges
        .toReversed()
        .map((edge) => ({ ...edge, state: "idle", verdict: "allowed", traffic: http(0) })),
    );
    expect(layOut(draw(changed))).toEqual(layOut(draw(SHOP)));
  });
  test("keeps cards apart and inside their zones, in layers and in a grid", () => {
    for (const [scene, hasLayers] of [
      [draw(SHOP), true],
      [draw(large((i) => `svc-${(i * 7919) % 1000}`)), false],
    ] as const) {
      const layout = layOut(scene);
      expect([!!layout.routes, layout.cards.size, overlaps(layout)]).toEqual([
        hasLayers,
        scene.cards.length,
        false,
      ]);
      for (const { id, zone } of scene.cards.filter((card) => card.zone)) {
        const [card, box] = [layout.cards.get(id), layout.zones.get(zone)];
        const margins =
          card && box
            ? [
                card.x - box.x,
                card.y - box.y,
                box.x + box.width - card.x - CARD.width,
                box.y + box.height - card.y - CARD.height,
              ]
            : [-1];
        expect(Math.min(...margins), id).toBeGreaterThan(0);
      }
    }
  });
});

test("the history skips repeated answers, shows a pause as a gap, and forgets another mesh", () => {
  for (const time of [1000, 1000, 6000, 90_000])
    record("a", mapOf([], [call("x", "y", { traffic: http(time) })], time));
  expect(historyOf("x>y").values.map((traffic) => traffic?.http?.requests)).toEqual([
    1000,
    6000,
    undefined,
    90_000,
  ]);
  record("b", mapOf([], [], 95_000));
  expect(historyOf("x>y").values).toEqual([undefined]);
});

test("a client that calls a service in two ways is listed once, with its worst call", () => {
  const failing = call("web", "multi-zone", { traffic: http(4, 2) });
  const rows = byEnd([call("web", "api"), failing, call("job", "api")], "from");
  expect(rows.map(({ call, traffic }) => [call.from, call.to, traffic?.http?.requests])).toEqual([
    ["web", "multi-zone", 14],
    ["job", "api", 10],
  ]);
});

test("a call from an offline zone is unknown, and not one that was never made", () => {
  const coverage = { proxies: 1, online: 1, sampled: 0, read: 0, failed: 0, truncated: 0 };
  const unseen = { state: "declared", traffic: undefined } as const;
  const { map } = indexOf({
    ...mapOf(
      [service("web"), service("api", "west")],
      [call("api", "web", unseen), call("web", "api", unseen)],
    ),
    zones: [{ name: "west", connected: false, ...coverage }],
  });
  expect(map.edges.map((call) => callHealth(call).text)).toEqual(["zone offline", "declared"]);
});

describe("ingresses and egresses", () => {
  const group = (
    id: string,
    online: (boolean | undefined)[],
    total = online.length,
  ): ZoneProxies => ({
    id,
    role: id.startsWith("ingress") ? "ingress" : "egress",
    zone: id.split("/")[1] ?? "",
    total,
    proxies: online.map((online) => ({
      resource: { type: "ZoneIngress", name: id },
      name: id,
      online,
      traffic: http(1),
    })),
  });
  const groups = [
    group("egress/east", [true]),
    group("ingress/east", [true]),
    group("ingress/west", []),
  ];
  const across = call("web", "api", { via: ["egress/east", "ingress/west"] });
  const map = {
    ...mapOf([service("web"), service("api", "west"), service("job")], [across]),
    zoneProxies: groups,
  };
  const drawn = (scene: Scene) => scene.zoneProxies.drawn.map(({ id }) => id);

  test("a state is claimed only where it is known", () => {
    const text = (online: (boolean | undefined)[], total?: number) =>
      zoneProxyHealth(map, group("ingress/west", online, total)).text;
    expect(text([])).toBe("missing");
    expect(text([false])).toBe("offline");
    expect(text([true, false])).toBe("1 of 2 online");
    expect(text([true])).toBe("healthy");
    expect(text([undefined]), "that of another zone").toBe("state unknown");
    expect(text([], 2), "hidden by roles").toBe("state unknown");
  });

  test("the failures of a service behind one are not its own", () => {
    const ingresses = group("ingress/west", [true]);
    const traffic = { ...http(0), http: undefined, connections: 5, failedConnections: 5 };
    Object.assign(ingresses.proxies[0] ?? {}, { traffic });
    expect(zoneProxyHealth(map, ingresses)).toEqual({ tone: "ok", text: "healthy" });
  });

  test("a filtered map has only those that its calls pass", () => {
    expect(drawn(draw(map))).toEqual(["egress/east", "ingress/east", "ingress/west"]);
    expect(drawn(draw(map, { search: "web" }))).toEqual(["egress/east", "ingress/west"]);
  });

  test("among too many, one with a problem stays", () => {
    const many = Array.from({ length: 20 }, (_, i) => group(`ingress/z${i}`, [i !== 19]));
    const scene = draw({ ...map, zoneProxies: many });
    expect(drawn(scene)).toContain("ingress/z19");
    expect(scene.zoneProxies.hidden).toBe(20 - MAX_ZONE_PROXIES);
  });

  test("one with a fault is not healthy, although it is online and has traffic", () => {
    const withFault = (online: boolean[]) => {
      const ingresses = group("ingress/west", online);
      Object.assign(ingresses.proxies[0] ?? {}, { fault: "proxy-unreachable" });
      return zoneProxyHealth(map, ingresses);
    };
    expect(withFault([true])).toEqual({ tone: "bad", text: "proxy unreachable" });
    expect(withFault([true, true]).tone).toBe("warn");
  });

  const paths = ({ lines }: Scene) =>
    lines.flatMap((line) => line.paths.map((path) => path.join(" ")));

  test("a line leads through the egress and then the ingress", () => {
    expect(paths(draw(map))).toEqual(["web egress/east ingress/west api"]);
  });

  test("a multi-zone service reaches only its remote members through them", () => {
    const nodes = [
      ...map.nodes,
      service("all", "", { kind: "multiZone", members: ["api", "job"] }),
    ];
    const failover = { ...map, nodes, edges: [{ ...across, to: "all", traffic: http(1, 1) }] };

    expect(paths(draw(failover))).toEqual([
      "all egress/east ingress/west api",
      "all job",
      "web all",
    ]);
    expect(paths(draw(failover, { problems: true })), "without the members").toEqual([
      "all egress/east ingress/west",
      "web all",
    ]);
  });

  test("lines through the same ingress do not cover each other", () => {
    const { cards, lines } = draw({ ...map, edges: [across, { ...across, from: "job" }] });

    const { routes = [] } = layOut({ cards: [...cards, ...groups], lines });

    const legs = [...routes.values()].flatMap(({ paths }) => paths.join("").split("M").slice(1));
    expect(new Set(legs).size).toBe(6);
  });
});
