"""Generate a video through the HTTP API with httpx. Reads the API key from $MAGICID_API_KEY and writes clip.mp4."""

import os
import time

import httpx

headers = {"Authorization": f"Bearer {os.environ['MAGICID_API_KEY']}"}
with httpx.Client(base_url="http://127.0.0.1:8000/v1", headers=headers) as api:
    request = {"model": "demo:ada", "prompt": "a person leans in on the beach"}
    video = api.post("/videos", json=request).raise_for_status().json()
    while video["status"] in ("queued", "in_progress"):
        time.sleep(1)
        video = api.get(f"/videos/{video['id']}").raise_for_status().json()
    with open("clip.mp4", "wb") as file:
        file.write(api.get(f"/videos/{video['id']}/content").raise_for_status().content)
