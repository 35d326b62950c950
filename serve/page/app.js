// The web page for generating videos. It uses the same HTTP API as any other client.
// The API key is stored in this tab's sessionStorage. Text from the server is never parsed as HTML.

const api = new URL("v1/", document.baseURI);
const KEY_STORAGE = "magicid.key";
const BUSY_POLL_MS = 1000, IDLE_POLL_MS = 10000, RETRY_MS = 3000, COUNT_DELAY_MS = 400, PAGE_SIZE = 24;
const MAX_BUDGETS = 3;
const MAX_WITHOUT_SEARCH = 10; // a longer list of people gets a search box
const LOADING = "The model is not loaded yet. Generation starts as soon as it is.";
const STATUS_LABELS = { queued: "Queued", in_progress: "In progress", completed: "Done", failed: "Failed", cancelled: "Cancelled" };

// Request field -> id of its form input. An empty input uses the server's default.
const FIELDS = { num_frames: "frames", fps: "fps", size: "size", num_inference_steps: "steps", guidance_scale: "guidance", seed: "seed", n: "takes", candidates: "candidates", steering: "steering", negative_prompt: "negative" };
const TEXT_FIELDS = ["size", "negative_prompt"];

const $ = (id) => document.getElementById(id);
const state = { key: sessionStorage.getItem(KEY_STORAGE), models: [], videos: new Map(), selectedId: null, limit: PAGE_SIZE, hasMore: false, session: 0, createdCount: 0, extraAdapters: [], extraPeople: [], loading: "" };
const thumbnails = new Map(); // video id -> object URL of its thumbnail
const cards = new Map(); // video id -> its elements
let clip = { id: null, url: null };
let timer = 0;

function element(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (name in node) node[name] = value;
    else node.setAttribute(name, value);
  }
  node.append(...children);
  return node;
}

// ---- API client ------------------------------------------------------------------------------------------------

class ApiError extends Error {
  constructor(status, message, retryMs, param) {
    super(message);
    Object.assign(this, { status, retryMs, param });
  }
}

async function call(path, options = {}) {
  const session = state.session;
  const headers = { Authorization: `Bearer ${state.key}`, ...options.headers };
  const response = await fetch(new URL(path, api), { ...options, headers, cache: "no-store" });
  if (response.ok) return response;
  let message = `The endpoint returned HTTP ${response.status}.`, param;
  try {
    ({ message, param } = (await response.json()).error);
  } catch { /* the response is not one of the API's JSON errors */ }
  if (response.status === 401 && session === state.session) signOut("This API key is not valid.");
  throw new ApiError(response.status, message, 1000 * Number(response.headers.get("Retry-After") || 0), param);
}

// After a lost connection, the request may or may not have arrived. The Idempotency-Key makes retrying safe.
async function create(body) {
  const idempotencyKey = [...crypto.getRandomValues(new Uint8Array(16))].map((b) => b.toString(16).padStart(2, "0")).join("");
  const headers = { "Content-Type": "application/json", "Idempotency-Key": idempotencyKey };
  for (let attempt = 0; ; attempt++) {
    try {
      return await (await call("videos", { method: "POST", headers, body: JSON.stringify(body) })).json();
    } catch (error) {
      if (error instanceof ApiError || attempt === 2) throw error;
      await pause(500 * (attempt + 1));
    }
  }
}

// Return why queued videos are not starting (usually the model is still loading), or "" if /readyz reports no problem.
async function queueDelayReason() {
  const response = await fetch(new URL("../readyz", api), { cache: "no-store" }).catch(() => null);
  if (response?.status !== 503) return "";
  const { error } = await response.json().catch(() => ({}));
  return !error || ["no_replica", "starting"].includes(error.code) ? LOADING : `Videos are delayed: ${error.message}.`;
}

// Show the remaining monthly budget. An admin key sees the tenants with the least budget left.
async function showBudget() {
  const { session } = state;
  const { budgets } = await (await call("usage")).json();
  if (session !== state.session) return;
  const fractionLeft = (budget) => budget.gpu_seconds_left / budget.gpu_seconds_per_month;
  const lowest = budgets.sort((a, b) => fractionLeft(a) - fractionLeft(b)).slice(0, MAX_BUDGETS);
  const format = (value) => Math.floor(value).toLocaleString("en");
  $("budget").replaceChildren(...lowest.map((budget) => element("span", { className: fractionLeft(budget) < 0.1 ? "low" : "" },
    `${budget.tenant}: ${format(budget.gpu_seconds_left)} of ${format(budget.gpu_seconds_per_month)} GPU-seconds are left until ${budget.renewed_on}`)));
  $("budget").hidden = !lowest.length;
}

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const errorMessage = (error) => (error instanceof ApiError ? error.message : "The endpoint cannot be reached. Try again in a moment.");

function show(target, message) {
  target.textContent = message || "";
  target.hidden = !message;
}

// ---- signing in and out ----------------------------------------------------------------------------------------

async function signIn() {
  const session = state.session;
  const [models, limits] = await Promise.all(["models", "limits"].map(async (path) => (await call(path)).json()));
  if (session !== state.session) return;
  Object.assign(state, { models: models.data, limits, extraAdapters: [], extraPeople: [] });
  sessionStorage.setItem(KEY_STORAGE, state.key);
  $("door").hidden = true;
  $("studio").hidden = $("leave").hidden = false;
  showPeople();
  showLimits();
  await refresh();
}

// Sign in, retrying while the endpoint is starting.
async function signInWhenReady() {
  for (;;) {
    try {
      return await signIn();
    } catch (error) {
      $("load").textContent = "";
      if (error.status && error.status < 500) throw error;
      $("load").textContent = "The endpoint is starting. This page will continue automatically.";
      await pause(error.retryMs || RETRY_MS);
    }
  }
}

function signOut(message) {
  clearTimeout(timer);
  sessionStorage.removeItem(KEY_STORAGE);
  for (const url of thumbnails.values()) URL.revokeObjectURL(url);
  releaseClip();
  thumbnails.clear();
  cards.clear();
  $("cards").replaceChildren();
  Object.assign(state, { key: null, models: [], videos: new Map(), selectedId: null, limit: PAGE_SIZE, budgetKey: null, session: state.session + 1 });
  $("studio").hidden = $("leave").hidden = true;
  $("load").textContent = "";
  $("door").hidden = false;
  show($("door-problem"), message);
  $("key").value = "";
  $("key").focus();
}

$("door-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  show($("door-problem"));
  state.key = $("key").value.trim();
  $("continue").disabled = true;
  try {
    await signInWhenReady();
    $("key").value = "";
  } catch (error) {
    if (error.status !== 401) show($("door-problem"), errorMessage(error));
  } finally {
    $("continue").disabled = false;
  }
});
$("leave").addEventListener("click", () => signOut());

// ---- request form ----------------------------------------------------------------------------------------------

const label = (model) => model.identity ?? "None";
const hue = (text) => [...text].reduce((sum, letter) => sum + letter.codePointAt(0), 0) % 6;

function showPeople() {
  const people = [...state.models].sort((a, b) => !a.identity - !b.identity);
  $("people").replaceChildren(...people.map((model, number) => {
    const name = label(model);
    const face = element("span", { className: `face ${model.identity ? `hue-${hue(name)}` : "base"}`, ariaHidden: "true" });
    face.textContent = model.identity ? [...name][0].toUpperCase() : "–";
    const input = element("input", { type: "radio", name: "model", value: model.id, checked: number === 0, onchange: showVersions });
    return element("label", { className: "person", title: model.id }, input, element("div", { className: "box" }, face, element("span", { className: "name" }, name)));
  }));
  $("find").hidden = people.length <= MAX_WITHOUT_SEARCH;
  $("find").value = "";
  findPeople();
  showVersions();
}

function findPeople() {
  const query = $("find").value.trim().toLowerCase();
  const people = [...$("people").children];
  for (const person of people) person.hidden = !person.querySelector(".name").textContent.toLowerCase().includes(query);
  $("nobody").hidden = people.some((person) => !person.hidden);
}

$("find").addEventListener("input", findPeople);
// Enter must not submit the form
$("find").addEventListener("keydown", (event) => event.key === "Enter" && event.preventDefault());

const selectedModel = () => state.models.find((model) => model.id === $("form").elements.model.value);

const defaultVersion = (model) => model?.aliases?.prod?.version ?? model?.versions?.at(-1);

function showVersions() {
  const model = selectedModel();
  const aliases = Object.entries(model?.aliases ?? {});
  const versions = [...(model?.versions ?? [])].reverse();
  const usual = model?.aliases?.prod ? `prod (${model.aliases.prod.version})` : `newest (${versions[0]})`;
  const options = [["", usual], ...aliases.filter(([name]) => name !== "prod").map(([name, alias]) => [name, `${name} (${alias.version})`])];
  options.push(...versions.map((version) => [version, version]));
  $("version").replaceChildren(...options.map(([value, text]) => element("option", { value }, text)));
  $("version-row").hidden = options.length < 3; // with a single version, there is nothing to choose
  showVerificationRate(model);
  showExtraPeople();
  showExtraAdapters();
  countPrompt();
}

// Show how many of this person's videos passed face verification, so that users know what to expect.
function showVerificationRate({ identity, videos, verified } = {}) {
  const advice = videos >= 10 && verified < 0.2 * videos ? " Training on more or different photos may help." : "";
  show($("record"), videos ? `${verified} of ${videos} videos were verified as ${identity}.${advice}` : "");
  $("strict-row").hidden = !identity;
}

const identityOf = (name) => name.split("@")[0];

// Show the additional people. `state.extraPeople` holds the entries of `people` that follow the selected person.
function showExtraPeople() {
  const { identity } = selectedModel() ?? {};
  state.extraPeople = identity ? state.extraPeople.filter((name) => identityOf(name) !== identity) : [];
  const taken = [identity, ...state.extraPeople.map(identityOf)];
  const others = state.models.filter((model) => model.identity && !taken.includes(model.identity));
  $("neighbours").replaceChildren(...state.extraPeople.map((name) => {
    const remove = () => setExtraPeople(state.extraPeople.filter((other) => other !== name));
    return element("li", {}, element("span", {}, name), element("button", { type: "button", className: "quiet", ariaLabel: `Remove ${name}`, onclick: remove }, "Remove"));
  }));
  $("next").replaceChildren(element("option", { value: "" }, "Add a person"), ...others.map((model) => element("option", { value: model.identity }, model.identity)));
  $("next").hidden = taken.length >= (state.limits?.max_people ?? 1) || !others.length;
  $("next-row").hidden = !identity || (!state.extraPeople.length && $("next").hidden);
  $("strength-row").hidden = !identity || state.extraPeople.length > 0;
}

function setExtraPeople(names) {
  state.extraPeople = names;
  showExtraPeople();
  showExtraAdapters();
  showCode();
}

$("next").addEventListener("change", () => setExtraPeople([...state.extraPeople, $("next").value]));

// Show the additional adapters and their strengths. `state.extraAdapters` holds them as entries of `lora`.
function showExtraAdapters() {
  const { identity } = selectedModel() ?? {};
  const shown = [identity, ...state.extraPeople.map(identityOf)];
  state.extraAdapters = state.extraAdapters.filter(({ name }) => !shown.includes(identityOf(name)));
  const taken = [...shown, ...state.extraAdapters.map(({ name }) => identityOf(name))];
  const others = state.models.filter((model) => model.identity && !taken.includes(model.identity));
  $("beside").replaceChildren(...state.extraAdapters.map((lora) => {
    const shown = element("output", {}, lora.scale.toFixed(2));
    const scaled = (event) => (shown.value = (lora.scale = Number(event.target.value)).toFixed(2));
    const slider = element("input", { type: "range", min: 0, max: 2, step: 0.05, value: lora.scale, ariaLabel: `Strength of ${lora.name}`, oninput: scaled });
    const remove = () => setExtraAdapters(state.extraAdapters.filter((other) => other !== lora));
    const button = element("button", { type: "button", className: "quiet", ariaLabel: `Remove ${lora.name}`, onclick: remove }, "Remove");
    return element("li", {}, element("span", {}, lora.name, " ", shown), button, slider);
  }));
  $("add").replaceChildren(element("option", { value: "" }, "Add a style or blend in a person"), ...others.map((model) => element("option", { value: model.identity }, model.identity)));
  const full = taken.filter(Boolean).length >= (state.limits?.max_adapters ?? 1);
  $("add").hidden = full || !others.length;
  $("beside-row").hidden = !state.extraAdapters.length && $("add").hidden;
}

function setExtraAdapters(loras) {
  state.extraAdapters = loras;
  showExtraAdapters();
  showCode();
}

$("add").addEventListener("change", () => setExtraAdapters([...state.extraAdapters, { name: $("add").value, scale: 1 }]));

function showLimits() {
  const { defaults, num_frames: lengths, max_inference_steps, max_takes, max_candidates, negative_prompt } = state.limits;
  const describe = (frames) => `${frames} (${(frames / defaults.fps).toFixed(1)} s)`;
  const others = lengths.filter((frames) => frames !== defaults.num_frames);
  $("frames").replaceChildren(element("option", { value: "" }, describe(defaults.num_frames)), ...others.map((frames) => element("option", { value: frames }, describe(frames))));
  for (const [field, id] of Object.entries(FIELDS)) if (field in defaults && id !== "frames") $(id).placeholder = defaults[field];
  $("steps").max = max_inference_steps;
  $("takes").max = max_takes;
  $("candidates").max = max_candidates;
  $("negative-row").hidden = !negative_prompt;
}

// Build the body of POST /v1/videos from the form.
function requestBody() {
  const model = selectedModel(), version = $("version").value, strength = Number($("strength").value);
  const body = { model: version ? `${model.id}@${version}` : model.id, prompt: $("prompt").value };
  const adapter = version ? `${model.identity}@${version}` : model.identity;
  if (state.extraPeople.length) {
    Object.assign(body, { model: model.id.split(":")[0], people: [adapter, ...state.extraPeople] });
    if (state.extraAdapters.length) body.lora = state.extraAdapters;
  } else if (state.extraAdapters.length) {
    const first = model.identity ? [{ name: adapter, scale: strength }] : [];
    Object.assign(body, { model: model.id.split(":")[0], lora: [...first, ...state.extraAdapters] });
  } else if (model.identity && strength !== 1) body.lora = { scale: strength };
  for (const [field, id] of Object.entries(FIELDS)) {
    const value = $(id).value.trim();
    if (value !== "") body[field] = TEXT_FIELDS.includes(field) ? value : Number(value);
  }
  if (model.identity && $("strict").checked) body.require_verified = true;
  return body;
}

let countTimer = 0;
function countPrompt() {
  clearTimeout(countTimer);
  const thisTimer = (countTimer = setTimeout(async () => {
    const prompt = $("prompt").value.replaceAll("{class_word}", selectedModel()?.class_word ?? "person");
    const headers = { "Content-Type": "application/json" };
    let length = null;
    try {
      if (prompt) length = await (await call("prompts/length", { method: "POST", headers, body: JSON.stringify({ prompt }) })).json();
    } catch { /* submitting the form reports the error */ }
    if (thisTimer !== countTimer) return; // the prompt changed while the request was in flight
    $("length").textContent = length ? `${length.tokens} of ${length.limit} tokens` : "";
    $("length").classList.toggle("over", Boolean(length) && length.tokens > length.limit);
  }, COUNT_DELAY_MS));
}

// ---- code snippets ---------- ----------------------------------------------------------------------------------

function showCode() {
  if (!$("code").open || !selectedModel()) return;
  const body = requestBody();
  const address = api.href.replace(/\/$/, "");
  const toJson = JSON.stringify; // JSON strings, numbers and objects are also valid Python
  $("python").textContent = [
    "import os, time, httpx",
    "",
    `body = ${toJson(body, null, 4)}`,
    `headers = {"Authorization": f"Bearer {os.environ['MAGICID_API_KEY']}"}`,
    `with httpx.Client(base_url=${toJson(address)}, headers=headers) as api:`,
    '    video = api.post("/videos", json=body).raise_for_status().json()',
    '    while video["status"] in ("queued", "in_progress"):',
    "        time.sleep(1)",
    `        video = api.get(f"/videos/{video['id']}").raise_for_status().json()`,
    '    with open("clip.mp4", "wb") as file:',
    `        file.write(api.get(f"/videos/{video['id']}/content").raise_for_status().content)`,
  ].join("\n");
  const quoted = (value) => `'${value.replaceAll("'", "'\\''")}'`;
  $("curl").textContent = [
    `curl -s ${quoted(`${address}/videos`)} \\`,
    '  -H "Authorization: Bearer $MAGICID_API_KEY" -H "Content-Type: application/json" \\',
    `  -d ${quoted(toJson(body))}`,
  ].join("\n");
}

for (const event of ["input", "change"]) $("form").addEventListener(event, showCode);
$("code").addEventListener("toggle", showCode);
for (const button of document.querySelectorAll("[data-copies]")) {
  button.hidden = !navigator.clipboard; // the clipboard API exists only in secure contexts
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText($(button.dataset.copies).textContent);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  });
}

$("prompt").addEventListener("input", countPrompt);
$("strength").addEventListener("input", () => ($("strength-value").value = Number($("strength").value).toFixed(2)));
$("prompt").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("form").requestSubmit();
});

// Open the collapsed section that contains an invalid field, so that the browser can highlight the field.
function reveal(field) {
  const section = field.closest("details");
  if (section) section.open = true;
}

$("form").addEventListener("invalid", (event) => reveal(event.target), true);

$("form").addEventListener("submit", async (event) => {
  event.preventDefault();
  show($("problem"));
  $("make").disabled = true;
  try {
    const video = await create(requestBody());
    state.videos = new Map([[video.id, video], ...state.videos]);
    Object.assign(state, { selectedId: video.id, createdCount: state.createdCount + 1 });
    render();
    if (matchMedia("(max-width: 760px)").matches) $("stage").scrollIntoView({ behavior: "smooth" });
    schedule(video.other_takes.length ? 0 : BUSY_POLL_MS);
  } catch (error) {
    show($("problem"), errorMessage(error));
    const field = $(FIELDS[error.param]);
    if (field) {
      reveal(field);
      field.focus();
    }
  } finally {
    $("make").disabled = false;
  }
});

// ---- polling ---- -----------------------------------------------------------------------------------------------

const isOpen = (video) => video.status === "queued" || video.status === "in_progress";

async function refresh() {
  const { session, createdCount } = state;
  let wait = IDLE_POLL_MS;
  try {
    const videos = new Map();
    let after = "", page;
    do { // pages of at most 100
      const query = `videos?limit=${Math.min(100, state.limit - videos.size)}${after && `&after=${after}`}`;
      page = await (await call(query)).json();
      for (const video of page.data) videos.set(video.id, video);
      after = page.last_id;
    } while (page.has_more && videos.size < state.limit);
    const statuses = new Set([...videos.values()].map((video) => video.status));
    const loading = statuses.has("queued") && !statuses.has("in_progress") ? await queueDelayReason() : "";
    const budgetKey = [...videos.values()].map((video) => `${video.id} ${isOpen(video)}`).join();
    if (budgetKey !== state.budgetKey) await showBudget(); // a video was added or has finished
    if (session !== state.session) return;
    if (createdCount !== state.createdCount) return schedule(0); // a video was created while this list was loading
    Object.assign(state, { videos: videos, hasMore: page.has_more, loading, budgetKey });
    if (!videos.has(state.selectedId)) state.selectedId = videos.keys().next().value ?? null;
    render();
    if ([...videos.values()].some(isOpen)) wait = BUSY_POLL_MS;
  } catch (error) {
    if (session !== state.session) return;
    $("load").textContent = errorMessage(error);
    wait = Math.max(error.retryMs || 0, RETRY_MS);
  }
  schedule(wait);
}

function schedule(wait) {
  clearTimeout(timer);
  timer = setTimeout(() => (document.hidden ? schedule(wait) : refresh()), wait);
}

async function runAction(path, method) {
  try {
    await call(path, { method });
  } catch (error) {
    $("state-note").textContent = errorMessage(error);
    return;
  }
  await refresh();
}

// ---- rendering --- ----------------------------------------------------------------------------------------------

const extraAdapters = (video) => (video.lora ?? []).slice(1);
const extraPeople = (video) => (video.people ?? []).slice(1);
const styles = (video) => extraAdapters(video).slice(extraPeople(video).length);
const person = (video) => [video.model.split(":")[1] ?? "Base model", ...extraAdapters(video).map(({ name }) => name)].map((name) => name.split("@")[0]).join(" + ");
const NOT_STEERED = {
  no_face: "no face was found",
  no_photos: "there are no photos to steer toward",
  blend: "the video is a blend of people",
  other_recogniser: "the run used a different face model",
  unavailable: "the server lacks the face models",
};

function steering({ steering, steering_status: status, steered_toward: people }) {
  if (status === "applied") return `${steering} toward ${people.map(identityOf).join(" and ")}`;
  return status in NOT_STEERED ? `not applied: ${NOT_STEERED[status]}` : null;
}

const likeness = (video) => (video.likenesses ?? []).filter((score) => score.likeness !== null).map((score) => {
  const verdict = { true: "verified, ", false: "not verified, " }[score.verified] ?? "";
  return `${video.people.length ? `${identityOf(score.name)} ` : ""}${verdict}${score.likeness.toFixed(2)}`;
}).join("; ");
const ago = (seconds) => {
  const passed = Math.max(0, Date.now() / 1000 - seconds);
  if (passed < 60) return "just now";
  if (passed < 3600) return `${Math.floor(passed / 60)} min ago`;
  return passed < 86400 ? `${Math.floor(passed / 3600)} h ago` : new Date(1000 * seconds).toLocaleDateString();
};

// Display a cancelled video as cancelled instead of failed.
const displayStatus = (video) => (video.error?.code === "cancelled" ? "cancelled" : video.status);

function statusNote(video) {
  if (video.status === "queued") {
    const attempt = video.attempt > 1 ? `, attempt ${video.attempt}` : "";
    return (video.queue_position ? `${video.queue_position} ahead in the queue` : "next in the queue") + attempt;
  }
  if (video.status === "in_progress") return `${video.progress} %`;
  if (video.status === "failed") return displayStatus(video) === "cancelled" ? "" : (video.error?.message ?? "");
  const warning = video.verified === false ? ", but may not look like the person" : "";
  return `in ${Math.max(1, video.completed_at - video.created_at)} s${warning}`;
}

function render() {
  const videos = [...state.videos.values()];
  const count = (status) => videos.filter((video) => video.status === status).length;
  const parts = [[count("queued"), "queued"], [count("in_progress"), "in progress"]].filter(([n]) => n);
  $("load").textContent = parts.map(([n, what]) => `${n} ${what}`).join(" · ");
  $("nothing").hidden = videos.length > 0;
  // only admin keys see tenants
  $("history-title").textContent = videos.some((video) => video.tenant) ? "All videos" : "Your videos";
  $("older").hidden = !state.hasMore;
  for (const [id, card] of cards) if (!state.videos.has(id)) { card.item.remove(); cards.delete(id); }
  for (const [number, video] of videos.entries()) {
    const { item } = card(video);
    if ($("cards").children[number] !== item) $("cards").insertBefore(item, $("cards").children[number] ?? null);
  }
  showStage();
}

function card(video) {
  let parts = cards.get(video.id);
  if (!parts) {
    parts = { picture: element("span", { className: "picture" }), tag: element("span", { className: "tag" }), line: element("span", { className: "line" }) };
    const heading = element("span", { className: "who" }, element("span", {}, person(video)), parts.tag);
    parts.button = element("button", { type: "button", className: "card", onclick: () => select(video.id) }, parts.picture, heading, element("span", { className: "line" }, video.prompt), parts.line);
    parts.item = element("li", {}, parts.button);
    cards.set(video.id, parts);
  }
  parts.tag.className = `tag ${displayStatus(video)}`;
  parts.tag.textContent = STATUS_LABELS[displayStatus(video)];
  parts.line.textContent = [video.tenant, isOpen(video) ? statusNote(video) : ago(video.created_at), video.verified === false ? "not verified" : ""].filter(Boolean).join(" · ");
  parts.button.ariaPressed = String(video.id === state.selectedId);
  if (video.status === "in_progress") {
    const bar = parts.picture.querySelector("progress") ?? element("progress", { max: 100, ariaLabel: "progress" });
    bar.value = video.progress;
    parts.picture.replaceChildren(bar);
  } else if (video.status === "completed") {
    if (!parts.picture.querySelector("img") && !parts.loading) loadThumbnail(video.id, parts);
  } else {
    parts.picture.replaceChildren(element("span", { className: "dim", ariaHidden: "true" }, video.status === "failed" ? "×" : "…"));
  }
  return parts;
}

async function loadThumbnail(id, parts) {
  parts.loading = true;
  const session = state.session;
  try {
    const blob = await (await call(`videos/${id}/content?variant=thumbnail`)).blob();
    if (session !== state.session) return;
    thumbnails.set(id, URL.createObjectURL(blob));
    parts.picture.replaceChildren(element("img", { src: thumbnails.get(id), alt: "" }));
  } catch {
    parts.loading = false; // the next refresh tries again
  }
}

function select(id) {
  state.selectedId = id;
  render();
}

function releaseClip() {
  if (clip.url) URL.revokeObjectURL(clip.url);
  clip = { id: null, url: null };
}

function showStage() {
  const video = state.videos.get(state.selectedId);
  $("stage").hidden = !video;
  if (!video) return;
  $("state").className = `tag ${displayStatus(video)}`;
  $("state").textContent = STATUS_LABELS[displayStatus(video)];
  $("state-note").textContent = statusNote(video);
  $("progress").hidden = !isOpen(video);
  $("progress").value = video.progress;
  $("words").textContent = video.prompt;
  const added = styles(video).map(({ name, scale }) => `${name} (${scale.toFixed(2)})`).join(", ");
  const rows = { Tenant: video.tenant, Person: person(video), Version: video.lora_version, Adapters: added || null, Likeness: likeness(video) || null, Steering: steering(video), Candidates: video.candidates > 1 ? video.candidates_made : null, Length: `${video.seconds} s`, Size: video.size, Seed: video.seed };
  if (video.expires_at) rows["Kept until"] = new Date(1000 * video.expires_at).toLocaleDateString();
  const shown = Object.entries(rows).filter(([, value]) => value !== null);
  $("facts").replaceChildren(...shown.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, String(value))]));
  showScreen(video);
  showActions(video);
}

function showScreen(video) {
  const loading = video.status === "queued" ? state.loading : "";
  const renderKey = `${video.id} ${video.status} ${loading}`;
  if ($("screen").dataset.shows === renderKey) return;
  $("screen").dataset.shows = renderKey;
  if (clip.id !== video.id) releaseClip();
  if (isOpen(video)) {
    const ring = element("div", { className: `ring ${video.status === "queued" ? "waits" : ""}` });
    $("screen").replaceChildren(element("div", {}, ring, ...(loading ? [element("p", {}, loading)] : [])));
  } else if (video.status === "failed") $("screen").replaceChildren(element("p", {}, "No video was generated."));
  else loadClip(video, renderKey);
}

async function loadClip(video, renderKey) {
  $("screen").replaceChildren(element("div", { className: "ring" }));
  try {
    const blob = await (await call(`videos/${video.id}/content`)).blob();
    if ($("screen").dataset.shows !== renderKey) return;
    releaseClip();
    clip = { id: video.id, url: URL.createObjectURL(blob) };
    const player = element("video", { src: clip.url, controls: true, loop: true, muted: true, autoplay: true, playsInline: true, id: "player" });
    $("screen").replaceChildren(player);
    showActions(video);
  } catch (error) {
    if ($("screen").dataset.shows !== renderKey) return;
    $("screen").replaceChildren(element("p", {}, errorMessage(error)));
    delete $("screen").dataset.shows;
  }
}

function showActions(video) {
  const renderKey = `${video.id} ${video.status} ${clip.id === video.id}`;
  if ($("acts").dataset.shows === renderKey) return;
  $("acts").dataset.shows = renderKey;
  const actions = [];
  if (clip.id === video.id && video.status === "completed") actions.push(["Download", () => element("a", { href: clip.url, download: `${video.id}.mp4` }).click()]);
  if (isOpen(video)) actions.push(["Cancel", () => runAction(`videos/${video.id}/cancel`, "POST")]);
  actions.push(["Use again", () => useAgain(video)]);
  const buttons = actions.map(([text, onclick]) => element("button", { type: "button", onclick }, text));
  const remove = () => confirm("Delete this video permanently?") && runAction(`videos/${video.id}`, "DELETE");
  if (!isOpen(video)) buttons.push(element("button", { type: "button", className: "danger", onclick: remove }, "Delete"));
  $("acts").replaceChildren(...buttons);
}

function useAgain(video) {
  const [name, version] = video.model.split("@");
  const radio = [...$("form").elements.model].find((input) => input.value === name);
  if (radio) radio.checked = true;
  const withoutDefaultVersion = (name) => {
    const [identity, adapterVersion] = name.split("@");
    return adapterVersion === defaultVersion(state.models.find((model) => model.identity === identity)) ? identity : name;
  };
  state.extraPeople = extraPeople(video).map(withoutDefaultVersion);
  state.extraAdapters = styles(video).map(({ name, scale }) => ({ name: withoutDefaultVersion(name), scale }));
  showVersions();
  const offered = [...$("version").options].some((option) => option.value === version);
  $("version").value = offered && version !== defaultVersion(selectedModel()) ? version : "";
  $("prompt").value = video.prompt;
  const requested = { ...video, steering: video.steering_requested };
  for (const [field, id] of Object.entries(FIELDS)) $(id).value = requested[field] === state.limits.defaults[field] ? "" : (requested[field] ?? "");
  $("strict").checked = video.require_verified;
  $("strength").value = video.lora_scale ?? 1;
  $("strength").dispatchEvent(new Event("input", { bubbles: true }));
  countPrompt();
  $("more").open = true; // show the restored settings
  $("prompt").focus();
}

$("older").addEventListener("click", () => {
  state.limit += PAGE_SIZE;
  refresh();
});
document.addEventListener("visibilitychange", () => document.hidden || !state.key || refresh());

// ---- start -----------------------------------------------------------------------------------------------------

if (state.key) signInWhenReady().catch((error) => state.key && signOut(errorMessage(error)));
else signOut();
