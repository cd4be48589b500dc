// Runs the npm package oidc-provider as the identity provider of the login tests.
//
// Usage: node provider.mjs INSTALL_DIR PORT REDIRECT_URI
//
// Any password is accepted. The login "ann+web+ops" is the user ann@example.com in the groups web
// and ops. Each start generates a new signing key, so a restart is a key rotation.

import { generateKeyPairSync, randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { join, resolve } from "node:path";
import { pathToFileURL } from "node:url";

const [directory, port, redirectUri] = process.argv.slice(2);
const installed = createRequire(join(resolve(directory), "package.json")).resolve("oidc-provider");
const { default: Provider } = await import(pathToFileURL(installed).href);

const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const client = (id) => ({ client_id: id, client_secret: "secret: with+odd%characters", redirect_uris: [redirectUri] });

const provider = new Provider(`http://127.0.0.1:${port}`, {
  clients: [client("ikada"), client("another-application")],
  jwks: { keys: [{ ...key, kid: randomUUID(), use: "sig" }] },
  cookies: { keys: [randomUUID()] },
  pkce: { required: () => true },
  claims: { openid: ["sub"], email: ["email", "email_verified"], profile: ["groups"] },
  findAccount: (_, login) => {
    const [name, ...groups] = login.split("+");
    return { accountId: login, claims: () => ({ sub: login, email: `${name}@example.com`, email_verified: true, groups }) };
  },
  // The standard leaves these claims to the UserInfo endpoint, and many providers also put them
  // into the ID token.
  conformIdTokenClaims: process.env.CLAIMS_IN_ID_TOKEN !== "true",
});
provider.listen(Number(port), "127.0.0.1");
