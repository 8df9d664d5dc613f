// npm's oidc-provider with its default behaviour and its own sign-in pages. Only clients and accounts are configured.
// Arguments: the folder that has node_modules, the port, and the redirect address of the clients.
import { createRequire } from "node:module";

const [packages, port, redirect] = process.argv.slice(2);
const { default: Provider } = await import(createRequire(`${packages}/`).resolve("oidc-provider"));

new Provider(`http://127.0.0.1:${port}`, {
  clients: [
    { client_id: "confidential", client_secret: "hush: +%", redirect_uris: [redirect] },
    { client_id: "public", token_endpoint_auth_method: "none", redirect_uris: [redirect] },
  ],
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: sub === "ada" ? ["data"] : [] }),
  }),
}).listen(Number(port), "127.0.0.1");
