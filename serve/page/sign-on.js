// What both pages do behind a sign-on proxy: they name its user, and lead to a new sign-in when it has expired.

import { callJson, session } from "./api.js";
import { $, element, show } from "./dom.js";
import { on } from "./events.js";

// Another tab renews the proxy's cookie, so this tab keeps its typed text and chosen files.
const link = element("a", { href: "signed-in", target: "_blank" }, "Sign in again in a new tab");
const notice = element("p", { className: "warning expired", id: "expired", role: "alert", hidden: true });
notice.append("Your sign-on has expired. ", link, ", and then continue here.");
document.body.prepend(notice);

// Find out what the session's key may do. Without a key, this succeeds only if a proxy adds one. Throws as `call` does.
export async function loadCaller() {
  session.caller = await callJson("caller");
  show($("signed-on-user"), session.caller.signed_on_user);
  return session.caller;
}

on("sign-on-checked", ({ isExpired }) => (notice.hidden = !isExpired));
