// Login, roles, a reverse proxy and outages. These tests start their own nodes.

import AxeBuilder from "@axe-core/playwright";
import { expect, type Page, test } from "@playwright/test";
import { editorOf, rewrite } from "./editing";
import { chooseLogOut, logIn, logInAtProvider } from "./login";
import { admin, Bed, freePort, kill, userToken } from "./node";

const HOSTILE = '<img src=x onerror="document.title=1"><script>document.title=1</script>';

const retry = (name: string, mesh = "default") => ({
  type: "MeshRetry",
  mesh,
  name,
  spec: { to: [{ targetRef: { kind: "Mesh" }, default: { http: { numRetries: 2 } } }] },
});

const navigation = (page: Page) => page.getByRole("navigation", { name: "Main" });
const heading = (page: Page) => page.getByRole("heading", { level: 1 });

async function expectAccessible(page: Page) {
  const { violations } = await new AxeBuilder({ page })
    .setLegacyMode()
    .options({ resultTypes: ["violations"] })
    .analyze();
  expect(violations.filter(({ impact }) => impact === "serious" || impact === "critical")).toEqual(
    [],
  );
}

let errors: string[];

test.beforeEach(async ({ page }) => {
  errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on(
    "console",
    (message) =>
      message.type() === "error" && errors.push(`${message.text()} ${message.location().url}`),
  );
  // The provider's login form asks for a web font.
  await page.route(
    ({ hostname }) => hostname !== "127.0.0.1",
    (route) => route.fulfill({ body: "" }),
  );
});

// The browser logs each refused request, and these tests cause some.
test.afterEach(() =>
  expect(errors.filter((error) => !error.startsWith("Failed to load resource"))).toEqual([]),
);

test.describe("a closed API with roles", () => {
  let bed: Bed;
  let port: number;
  let url: string;

  const token = (name: string, group: string) => userToken(port, name, group);
  const statusWith = async (headers: Record<string, string>) =>
    (await fetch(`${url}/who-am-i`, { headers })).status;

  async function cookieOf(page: Page) {
    const cookies = await page.context().cookies();
    return `ikada_session=${cookies.find(({ name }) => name === "ikada_session")?.value}`;
  }

  test.beforeAll(async () => {
    bed = new Bed();
    port = await freePort();
    url = await bed.reverseProxy("/mesh", port);
    const oidc = await bed.provider(`${url}/auth/callback`);
    await bed.node(port, {
      apiServer: {
        rootUrl: url,
        gui: { rootUrl: `${url}/gui` },
        authn: { anonymousAccess: "none", oidc },
      },
      access: { type: "rbac", rbac: { restrictReads: true } },
    });
    const resources = [
      { type: "Mesh", name: "finance" },
      retry("shared-by-web"),
      retry("shared-by-finance", "finance"),
      {
        type: "AccessRole",
        name: "web",
        rules: [{ mesh: "default", types: ["Mesh", "MeshRetry"], access: ["READ"] }],
      },
      {
        type: "AccessRoleBinding",
        name: "web",
        subjects: [{ type: "Group", name: "web" }],
        roles: ["web"],
      },
    ];
    await admin(port, "POST", "/_batch", { resources });
  });
  test.afterAll(() => bed.close());

  test("a token logs in at a deep link, and a logout ends the session", async ({ page }) => {
    await page.goto(`${url}/gui/configuration?q=anonymousAccess`);
    await logIn(page, "not-a-token");
    await expect(page.getByRole("alert")).toContainText("The token is cut off or is no JWT");
    await expectAccessible(page);
    await page.route("**/auth/permissions", (route) => route.fulfill({ status: 503, json: {} }), {
      times: 1,
    });
    await logIn(page, await token("root", "mesh-system:admin"));
    await page.getByRole("button", { name: "Try again" }).click();
    await expect(page.getByRole("row", { name: /anonymousAccess/ })).toContainText("none");
    expect(
      await page.evaluate(() => document.cookie + JSON.stringify([localStorage, sessionStorage])),
    ).not.toContain("eyJ");

    await page.getByRole("button", { name: "Account of root" }).click();
    await page.getByRole("button", { name: "Log out" }).click();
    await expect(heading(page)).toHaveText("Log in to Ikada");
    await page.goto(`${url}/gui/cluster`);
    await expect(heading(page)).toHaveText("Log in to Ikada");
  });

  test("a logout asks before it drops a draft, and then applies to all tabs and copies", async ({
    page,
    context,
  }) => {
    const own = await token("root", "mesh-system:admin");
    const editor = `${url}/gui/meshes/default/edit/meshretries/shared-by-web`;
    await page.goto(editor);
    await logIn(page, own);
    await expect(editorOf(page)).toBeVisible();
    const cookie = await cookieOf(page);
    const [second, away] = [await context.newPage(), await context.newPage()];
    await second.goto(editor);
    await away.goto(editor);
    const tabs = [page, second, away];
    for (const tab of tabs) {
      await rewrite(tab, (text) => text.replace("numRetries: 2", "numRetries: 7"));
      await expect
        .poll(() => tab.evaluate(() => JSON.stringify(sessionStorage)))
        .toContain("numRetries");
    }
    away.once("dialog", (question) => question.accept());
    await away.goto(`${url}/auth`);

    await chooseLogOut(page);
    await page.getByRole("button", { name: "Cancel" }).click();
    expect(await statusWith({ cookie })).toBe(200);
    await expect(editorOf(page)).toContainText("numRetries: 7");

    await chooseLogOut(page);
    await page.getByRole("button", { name: "Discard and log out" }).click();
    await expect(heading(page)).toHaveText("Log in to Ikada");
    await away.goBack();
    for (const tab of tabs) {
      await expect(heading(tab)).toHaveText("Log in to Ikada");
      expect(await tab.evaluate(() => JSON.stringify(sessionStorage))).not.toContain("numRetries");
    }
    expect(await statusWith({ cookie })).toBe(401);
    expect(await statusWith({ authorization: `Bearer ${own}` })).toBe(200);
  });

  test("a revoked token leads back to the login by itself, and unsaved text survives", async ({
    page,
  }) => {
    const revoked = await token("root", "mesh-system:admin");
    await page.goto(`${url}/gui/meshes/default/edit/meshretries/shared-by-web`);
    await logIn(page, revoked);
    await expect(page.getByRole("banner")).toContainText("Live");
    await rewrite(page, (text) => text.replace("numRetries: 2", "numRetries: 7"));
    await expect(page.getByRole("list", { name: "Problems" })).toContainText("selects no proxy");
    const { jti } = JSON.parse(Buffer.from(revoked.split(".")[1] ?? "", "base64url").toString());
    await admin(port, "PUT", "/global-secrets/user-token-revocations", {
      type: "GlobalSecret",
      name: "user-token-revocations",
      data: btoa(jti),
    });
    await expect(page.getByText("Your session has ended")).toBeVisible();
    await logIn(page, await token("root", "mesh-system:admin"));
    await expect(editorOf(page)).toContainText("numRetries: 7");

    await navigation(page).getByRole("combobox").selectOption("finance");
    await page.getByRole("button", { name: "Discard" }).click();
    await expect(heading(page)).toHaveText("finance");
  });

  test("a user of the OIDC provider sees only what the roles permit", async ({ page }) => {
    await page.goto(`${url}/gui/cluster`);
    await logInAtProvider(page, "ann+web");
    await expect(page.getByRole("button", { name: "Account of ann@example.com" })).toBeVisible();
    await expect(page.getByText("Only an administrator may see the cluster")).toBeVisible();
    errors = [];

    await expect(navigation(page).getByRole("link", { name: "Policies" })).toBeVisible();
    await expect(
      navigation(page).getByRole("link", {
        name: /Cluster|Configuration|Proxies|Service map|Live traffic/,
      }),
    ).toHaveCount(0);
    await expect(navigation(page).getByRole("option")).toHaveText(["default"]);
    await navigation(page).getByRole("link", { name: "Overview" }).click();
    await expect(page.getByRole("list", { name: "Recent changes" })).toContainText("default");
    await expect(page.locator("body")).not.toContainText("finance");

    await page.keyboard.press("/");
    await page.keyboard.type("shared-by");
    await expect(page.getByRole("listbox").getByRole("option")).toHaveText([/shared-by-web/]);
    await expectAccessible(page);
    await page.keyboard.press("Enter");
    await expect(heading(page)).toHaveText("shared-by-web");
    await expect(page.getByRole("link", { name: "Edit" })).toHaveCount(0);
    expect(errors, "the GUI sends no request that the roles refuse").toEqual([]);

    const cookie = await cookieOf(page);
    expect(await statusWith({ cookie })).toBe(200);
    await chooseLogOut(page);
    await expect(heading(page)).toHaveText("Log in to Ikada");
    expect(await statusWith({ cookie })).toBe(401);
  });
});

test.describe("over TLS", () => {
  test.use({ ignoreHTTPSErrors: true });
  let bed: Bed;
  test.beforeAll(() => {
    bed = new Bed();
  });
  test.afterAll(() => bed.close());

  test("the cookie is secure and not the token, and its session outlasts a restart", async ({
    page,
    context,
  }) => {
    const [port, tlsPort] = [await freePort(), await freePort()];
    const https = { enabled: true, interface: "127.0.0.1", port: tlsPort };
    const node = await bed.node(port, { apiServer: { https } });
    const token = await userToken(port, "root", "mesh-system:admin");
    const account = page.getByRole("button", { name: "Account of root" });

    await page.goto(`https://127.0.0.1:${tlsPort}/gui/login`);
    await logIn(page, token);
    await expect(account).toBeVisible();
    const cookies = await context.cookies();
    expect(cookies).toMatchObject([{ secure: true, httpOnly: true, sameSite: "Strict" }]);
    expect(cookies[0]?.value).not.toContain(token.split(".")[2]);

    await kill(node);
    await bed.restart(node);
    await page.reload();
    await expect(account).toBeVisible();
  });
});

test.describe("a reverse proxy that the settings do not mention", () => {
  let bed: Bed;
  test.beforeAll(() => {
    bed = new Bed();
  });
  test.afterAll(() => bed.close());

  test("deep links and live updates work, labels stay text, and outages are announced", async ({
    page,
  }) => {
    const [port, secondPort] = [await freePort(), await freePort()];
    const url = await bed.reverseProxy("/tools/mesh", port);
    const apiServer = { authn: { anonymousAccess: "read" } };
    const first = await bed.node(port, { apiServer });
    const networking = {
      address: "192.0.2.1",
      inbound: [{ port: 80, tags: { "kuma.io/service": "web" } }],
    };
    const write = (resource: object) =>
      admin(port, "POST", "/_batch", { resources: [resource], message: HOSTILE });
    await write({ type: "Dataplane", mesh: "default", name: "web-1", networking });

    await page.goto(`${url}/gui`);
    await expect(page.getByRole("banner")).toContainText("Live");
    await write(retry("written-later"));
    await expect(page.getByRole("listitem").filter({ hasText: "written-later" })).toContainText(
      HOSTILE,
    );

    // The API rejects such a label, so the test adds it to the response.
    await page.route("**/dataplanes/web-1/_overview", async (route) => {
      const proxy = await (await route.fetch()).json();
      await route.fulfill({ json: { ...proxy, labels: { ...proxy.labels, note: HOSTILE } } });
    });
    await page.goto(`${url}/gui/meshes/default/data-planes/web-1`);
    await expect(page.getByText(HOSTILE).first()).toBeVisible();
    await expect(page).toHaveTitle(/^web-1/);
    await expect(page.locator("main img, main script")).toHaveCount(0);
    await navigation(page).getByRole("link", { name: "Overview" }).click();
    await expect(page).toHaveURL(/\/tools\/mesh\/gui\/?$/);
    expect(errors).toEqual([]);

    // Two voters have no quorum once one of them is gone.
    const { token, addresses } = JSON.parse(
      await admin(port, "POST", "/cluster/join-tokens", { voter: false }),
    );
    const second = await bed.node(secondPort, {
      apiServer,
      raft: { name: "second", join: { token, addresses } },
    });
    const { items } = JSON.parse(await admin(port, "GET", "/cluster/members"));
    await expect(() =>
      admin(port, "POST", `/cluster/members/${items[1].id}:promote`, { force: true }),
    ).toPass();
    const pasted = await userToken(port, "root", "mesh-system:admin");
    second.kill("SIGKILL");
    await expect(page.getByText("This node has no quorum")).toBeVisible();
    await page.reload();
    await expect(page.getByRole("list", { name: "Recent changes" })).toContainText("written-later");

    await page.goto(`${url}/gui/login`);
    await logIn(page, pasted);
    await chooseLogOut(page);
    await expect(page.getByText("works for at most 15 more minutes")).toBeVisible();
    expect(await page.context().cookies()).toEqual([]);
    await logIn(page, pasted);
    await expect(page.getByRole("button", { name: "Account of root" })).toBeVisible();
    await expect(page.getByRole("list", { name: "Recent changes" })).toContainText("written-later");

    first.kill("SIGKILL");
    await expect(page.getByText("This page may be out of date")).toBeVisible();
    await expect(page.getByRole("list", { name: "Recent changes" })).toContainText("written-later");
  });
});
