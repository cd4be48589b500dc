// One service with a real sidecar, which the test calls in plain text.

import { expect, test } from "./fixtures";
import { admin, Bed, freePort } from "./node";

const POLICY = "/meshes/default/meshtlses/adopt-db";
const MESH = {
  type: "Mesh",
  name: "default",
  mtls: { enabledBackend: "ca", backends: [{ name: "ca", type: "builtin" }] },
};

const policy = (mode: string) => ({
  type: "MeshTLS",
  mesh: "default",
  name: "adopt-db",
  spec: { rules: [{ default: { mode } }] },
});

let bed: Bed;
test.beforeAll(() => {
  bed = new Bed();
});
test.afterAll(() => bed.close());

test("a caller in plain text is on the page of adoption, on the map, and in a preview", async ({
  gui,
  page,
}) => {
  const zone = { api: await freePort(), proxies: await freePort() };
  const api = `http://127.0.0.1:${zone.api}`;
  await bed.node(zone.api, { dpServer: { port: zone.proxies }, defaults: { resources: [MESH] } });
  await gui.open("/meshes/default/adoption", api);
  await expect(page.getByText("This mesh has no services yet")).toBeVisible();

  await admin(zone.api, "PUT", POLICY, policy("Permissive"));
  await bed.sidecar(zone, "default", "db");
  const { networking } = JSON.parse(await admin(zone.api, "GET", "/meshes/default/dataplanes/db"));
  const { port } = networking.inbound[0];
  const call = () =>
    fetch(`http://${networking.address}:${port}`, { headers: { connection: "close" } }).then(
      ({ status }) => status,
      () => undefined,
    );
  await expect.poll(call).toBeDefined();

  const row = page.getByRole("row", { name: /^db / });
  await expect(row).toContainText(/Permissive.*127\.0\.0\.1.*Move its callers/);
  await gui.check("adoption");
  await row.getByRole("link", { name: "db" }).click();
  const caller = new RegExp(`^127\\.0\\.0\\.1 .*${port} .*Accepted`);
  await expect(page.getByRole("dialog").getByRole("row", { name: caller })).toBeVisible();
  await gui.check("adoption-service");

  await gui.open("/meshes/default/map", api);
  await page.getByRole("button", { name: /^Service db, .*plain text/ }).click();
  await expect(page.getByRole("region", { name: "db" })).toContainText("127.0.0.1");
  await gui.check("map-plain-text");

  await gui.open("/meshes/default/policies/meshtlses/adopt-db", api);
  await page.getByRole("button", { name: "Delete" }).click();
  await expect(page.getByRole("table", { name: "Calls that become unreachable" })).toContainText(
    "127.0.0.1",
  );

  await admin(zone.api, "PUT", POLICY, policy("Strict"));
  await gui.open("/meshes/default/adoption", api);
  await expect.poll(call).toBeUndefined();
  await expect(row).toContainText(/Strict.*127\.0\.0\.1 \(rejected\).*Readmit its callers/);
});
