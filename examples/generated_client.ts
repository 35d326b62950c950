// Enrol a person and generate a video of them, with the types that openapi-typescript generates. Writes clip.mp4.
//
//     MAGICID_API_KEY=... node generated_client.js ID CONSENT_REFERENCE PHOTO...
//
// $MAGICID_URL names the endpoint if it is not at http://127.0.0.1:8000. docs/clients.md says how to generate the types.
import { randomUUID } from "node:crypto"
import { readFile, writeFile } from "node:fs/promises"
import { basename } from "node:path"
import { setTimeout } from "node:timers/promises"
import createClient from "openapi-fetch"
import type { components, paths } from "./magicid.js"

/** Return the result of a call, or throw its error message. */
function checked<Result>({ data, error }: { data?: Result; error?: components["schemas"]["ErrorBody"] }): Result {
  if (data === undefined) throw new Error(error?.error.message)
  return data
}

/** Send a request up to ten times, and pause for `Retry-After` seconds after each 503. */
async function fetchWithRetries(request: Request): Promise<Response> {
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(request.clone())
    if (response.status !== 503 || attempt === 10) return response
    await response.body?.cancel()
    await setTimeout(1000 * Number(response.headers.get("Retry-After") ?? 5))
  }
}

const [person, consent, ...photos] = process.argv.slice(2)
const api = createClient<paths>({
  baseUrl: process.env.MAGICID_URL ?? "http://127.0.0.1:8000",
  headers: { Authorization: `Bearer ${process.env.MAGICID_API_KEY}` },
  fetch: fetchWithRetries,
})
const path = { identity_id: person }

checked(await api.POST("/v1/identities", { body: { id: person, consent_status: "granted", consent } }))
for (const photo of photos) {
  const bytes = await readFile(photo)
  const verdict = checked(await api.PUT("/v1/identities/{identity_id}/photos/{name}", {
    params: { path: { ...path, name: basename(photo) } },
    headers: { "Content-Type": "application/octet-stream" },
    body: "", // openapi-typescript types a binary body as a string, so the serializer supplies the bytes.
    bodySerializer: () => bytes,
  }))
  console.log(`${basename(photo)}: ${verdict.message ?? "accepted"}`)
}

let identity = checked(await api.POST("/v1/identities/{identity_id}/train", { params: { path } }))
while (identity.status === "queued" || identity.status === "training") {
  await setTimeout(1000)
  identity = checked(await api.GET("/v1/identities/{identity_id}", { params: { path } }))
}
if (identity.status !== "ready") throw new Error(identity.error?.message ?? identity.status)

let video = checked(await api.POST("/v1/videos", {
  params: { header: { "idempotency-key": randomUUID() } },
  body: { model: identity.model, prompt: "a {class_word} talks in the snow" },
}))
const params = { path: { video_id: video.id } }
while (video.status === "queued" || video.status === "in_progress") {
  await setTimeout(1000)
  video = checked(await api.GET("/v1/videos/{video_id}", { params }))
}
const clip = checked(await api.GET("/v1/videos/{video_id}/content", { params, parseAs: "arrayBuffer" }))
await writeFile("clip.mp4", Buffer.from(clip))
