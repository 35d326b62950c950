// Generate a video through the HTTP API with Node. Reads the API key from $MAGICID_API_KEY and writes clip.mp4.
import { writeFile } from "node:fs/promises"

const call = async (path, body) => {
  const headers = { Authorization: `Bearer ${process.env.MAGICID_API_KEY}`, "Content-Type": "application/json" }
  const response = await fetch(`http://127.0.0.1:8000/v1/videos${path}`, {
    method: body ? "POST" : "GET", headers, body: body && JSON.stringify(body) })
  if (!response.ok) throw new Error((await response.json()).error.message)
  return response
}
let video = await (await call("", { model: "demo:ada", prompt: "a person leans in on the beach" })).json()
while (["queued", "in_progress"].includes(video.status)) {
  await new Promise((resolve) => setTimeout(resolve, 1000))
  video = await (await call(`/${video.id}`)).json()
}
await writeFile("clip.mp4", Buffer.from(await (await call(`/${video.id}/content`)).arrayBuffer()))
