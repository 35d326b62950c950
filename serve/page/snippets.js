// The Python and curl code that sends the same request as the video form. The code never contains the API key.

import { API_URL, session } from "./api.js";
import { $ } from "./dom.js";

const COPIED_MS = 1500;

const shellQuoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

// JSON is also valid Python, except for `true` and `null`. With indentation, only a value can end a line with them.
const pythonLiteral = (value) =>
  JSON.stringify(value, null, 4).replace(/(true|null)(?=,?$)/gm, (word) => (word === "true" ? "True" : "None"));

export function showSnippets(path, body) {
  // Programs cannot pass a sign-on proxy, so they need the endpoint's second address.
  const publicUrl = (!session.key || session.caller?.signed_on_user) && session.caller?.public_url;
  const address = publicUrl ? `${publicUrl.replace(/\/$/, "")}/v1` : API_URL.href.replace(/\/$/, "");
  $("python").textContent = [
    "import os, time, httpx",
    "",
    `body = ${pythonLiteral(body)}`,
    `headers = {"Authorization": f"Bearer {os.environ['MAGICID_API_KEY']}"}`,
    `with httpx.Client(base_url=${pythonLiteral(address)}, headers=headers) as api:`,
    `    video = api.post("/${path}", json=body).raise_for_status().json()`,
    '    while video["status"] in ("queued", "in_progress"):',
    "        time.sleep(1)",
    `        video = api.get(f"/videos/{video['id']}").raise_for_status().json()`,
    '    with open("clip.mp4", "wb") as file:',
    `        file.write(api.get(f"/videos/{video['id']}/content").raise_for_status().content)`,
  ].join("\n");
  $("curl").textContent = [
    `curl -s ${shellQuoted(`${address}/${path}`)} \\`,
    '  -H "Authorization: Bearer $MAGICID_API_KEY" -H "Content-Type: application/json" \\',
    `  -d ${shellQuoted(JSON.stringify(body))}`,
  ].join("\n");
}

for (const button of document.querySelectorAll("[data-copies]")) {
  button.hidden = !navigator.clipboard; // The clipboard API exists only in secure contexts.
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText($(button.dataset.copies).textContent);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), COPIED_MS);
  });
}
