// The page: a key, a person, a prompt; then a clip. It uses the same API as every other client.
// The key lives in this tab's sessionStorage. Nothing that comes from the server is ever parsed as HTML.

const api = new URL("v1/", document.baseURI);
const KEY = "magicid.key";
const BUSY_MS = 1000, IDLE_MS = 10000, RETRY_MS = 3000, COUNT_MS = 400, PAGE = 24;
const FEW_BUDGETS = 3;
const FEW = 10; // people who are found without a search
const LOADING = "The model is not loaded yet. Clips are made as soon as it is.";
const WORDS = { queued: "Waiting", in_progress: "In progress", completed: "Done", failed: "Failed", cancelled: "Cancelled" };

// Fields of a request that the form has an input for. Empty: the model's own setting.
const FIELDS = { num_frames: "frames", fps: "fps", size: "size", num_inference_steps: "steps", guidance_scale: "guidance", seed: "seed", n: "takes", candidates: "candidates", steering: "steering", negative_prompt: "negative" };
const TEXTS = ["size", "negative_prompt"];

const $ = (id) => document.getElementById(id);
const state = { key: sessionStorage.getItem(KEY), models: [], videos: new Map(), chosen: null, limit: PAGE, more: false, session: 0, made: 0, beside: [], neighbours: [], loading: "" };
const pictures = new Map(); // video id -> object URL of its thumbnail
const cards = new Map(); // video id -> its elements
let clip = { id: null, url: null };
let timer = 0;

function element(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else if (name in made) made[name] = value;
    else made.setAttribute(name, value);
  }
  made.append(...children);
  return made;
}

// ---- the API ---------------------------------------------------------------------------------------------------

class Refused extends Error {
  constructor(status, message, retryMs, param) {
    super(message);
    Object.assign(this, { status, retryMs, param });
  }
}

async function call(path, options = {}) {
  const session = state.session;
  const headers = { Authorization: `Bearer ${state.key}`, ...options.headers };
  const answer = await fetch(new URL(path, api), { ...options, headers, cache: "no-store" });
  if (answer.ok) return answer;
  let message = `The endpoint answered ${answer.status}.`, param;
  try {
    ({ message, param } = (await answer.json()).error);
  } catch { /* not one of its own answers */ }
  if (answer.status === 401 && session === state.session) leave("That key is not known here.");
  throw new Refused(answer.status, message, 1000 * Number(answer.headers.get("Retry-After") || 0), param);
}

// A lost connection says nothing about whether the request arrived; the same key makes asking again harmless.
async function create(body) {
  const once = [...crypto.getRandomValues(new Uint8Array(16))].map((b) => b.toString(16).padStart(2, "0")).join("");
  const headers = { "Content-Type": "application/json", "Idempotency-Key": once };
  for (let attempt = 0; ; attempt++) {
    try {
      return await (await call("videos", { method: "POST", headers, body: JSON.stringify(body) })).json();
    } catch (error) {
      if (error instanceof Refused || attempt === 2) throw error;
      await pause(500 * (attempt + 1));
    }
  }
}

// What videos wait for: mostly a model that is not loaded yet. An endpoint that does not tell is taken to have one.
async function whatIsAwaited() {
  const answer = await fetch(new URL("../readyz", api), { cache: "no-store" }).catch(() => null);
  if (answer?.status !== 503) return "";
  const { error } = await answer.json().catch(() => ({}));
  return !error || ["no_replica", "starting"].includes(error.code) ? LOADING : `Clips have to wait: ${error.message}.`;
}

// What is left of the month, before it is spent. An admin's key is told of every team.
async function showBudget() {
  const { session } = state;
  const { budgets } = await (await call("usage")).json();
  if (session !== state.session) return;
  const left = (budget) => budget.gpu_seconds_left / budget.gpu_seconds_per_month;
  const tight = budgets.sort((a, b) => left(a) - left(b)).slice(0, FEW_BUDGETS);
  const number = (value) => Math.floor(value).toLocaleString("en");
  $("budget").replaceChildren(...tight.map((budget) => element("span", { className: left(budget) < 0.1 ? "low" : "" },
    `${budget.tenant}: ${number(budget.gpu_seconds_left)} of ${number(budget.gpu_seconds_per_month)} GPU-seconds are left until ${budget.renewed_on}`)));
  $("budget").hidden = !tight.length;
}

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const say = (error) => (error instanceof Refused ? error.message : "The endpoint cannot be reached. Try again in a moment.");

function show(place, message) {
  place.textContent = message || "";
  place.hidden = !message;
}

// ---- in and out ------------------------------------------------------------------------------------------------

async function enter() {
  const session = state.session;
  const [models, limits] = await Promise.all(["models", "limits"].map(async (path) => (await call(path)).json()));
  if (session !== state.session) return;
  Object.assign(state, { models: models.data, limits, beside: [], neighbours: [] });
  sessionStorage.setItem(KEY, state.key);
  $("door").hidden = true;
  $("studio").hidden = $("leave").hidden = false;
  showPeople();
  showLimits();
  await refresh();
}

// The same as soon as an endpoint that starts can answer.
async function enterWhenUp() {
  for (;;) {
    try {
      return await enter();
    } catch (error) {
      $("load").textContent = "";
      if (error.status && error.status < 500) throw error;
      $("load").textContent = "The endpoint is starting. This page goes on by itself.";
      await pause(error.retryMs || RETRY_MS);
    }
  }
}

function leave(message) {
  clearTimeout(timer);
  sessionStorage.removeItem(KEY);
  for (const url of pictures.values()) URL.revokeObjectURL(url);
  dropClip();
  pictures.clear();
  cards.clear();
  $("cards").replaceChildren();
  Object.assign(state, { key: null, models: [], videos: new Map(), chosen: null, limit: PAGE, spending: null, session: state.session + 1 });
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
    await enterWhenUp();
    $("key").value = "";
  } catch (error) {
    if (error.status !== 401) show($("door-problem"), say(error));
  } finally {
    $("continue").disabled = false;
  }
});
$("leave").addEventListener("click", () => leave());

// ---- the composer ----------------------------------------------------------------------------------------------

const label = (model) => model.identity ?? "No one";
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
  $("find").hidden = people.length <= FEW;
  $("find").value = "";
  findPeople();
  showVersions();
}

function findPeople() {
  const wanted = $("find").value.trim().toLowerCase();
  const people = [...$("people").children];
  for (const person of people) person.hidden = !person.querySelector(".name").textContent.toLowerCase().includes(wanted);
  $("nobody").hidden = people.some((person) => !person.hidden);
}

$("find").addEventListener("input", findPeople);
$("find").addEventListener("keydown", (event) => event.key === "Enter" && event.preventDefault()); // makes no clip

const chosenModel = () => state.models.find((model) => model.id === $("form").elements.model.value);

const usualVersion = (model) => model?.aliases?.prod?.version ?? model?.versions?.at(-1);

function showVersions() {
  const model = chosenModel();
  const aliases = Object.entries(model?.aliases ?? {});
  const versions = [...(model?.versions ?? [])].reverse();
  const usual = model?.aliases?.prod ? `prod (${model.aliases.prod.version})` : `newest (${versions[0]})`;
  const options = [["", usual], ...aliases.filter(([name]) => name !== "prod").map(([name, alias]) => [name, `${name} (${alias.version})`])];
  options.push(...versions.map((version) => [version, version]));
  $("version").replaceChildren(...options.map(([value, text]) => element("option", { value }, text)));
  $("version-row").hidden = options.length < 3; // one version and its newest: nothing to choose
  showRecord(model);
  showNeighbours();
  showBeside();
  countPrompt();
}

// How often this person's clips came out as them: better known before than after.
function showRecord({ identity, videos, verified } = {}) {
  const hardly = videos >= 10 && verified < 0.2 * videos ? " More or other photos would help." : "";
  show($("record"), videos ? `${verified} of ${videos} clips were verified as ${identity}.${hardly}` : "");
  $("strict-row").hidden = !identity;
}

const who = (name) => name.split("@")[0];

// Further people in the same clip: `state.neighbours` is as `people` takes them, behind the chosen one.
function showNeighbours() {
  const { identity } = chosenModel() ?? {};
  state.neighbours = identity ? state.neighbours.filter((name) => who(name) !== identity) : [];
  const taken = [identity, ...state.neighbours.map(who)];
  const others = state.models.filter((model) => model.identity && !taken.includes(model.identity));
  $("neighbours").replaceChildren(...state.neighbours.map((name) => {
    const remove = () => changeNeighbours(state.neighbours.filter((other) => other !== name));
    return element("li", {}, element("span", {}, name), element("button", { type: "button", className: "quiet", ariaLabel: `Remove ${name}`, onclick: remove }, "Remove"));
  }));
  $("next").replaceChildren(element("option", { value: "" }, "Nobody else"), ...others.map((model) => element("option", { value: model.identity }, model.identity)));
  $("next").hidden = taken.length >= (state.limits?.max_people ?? 1) || !others.length;
  $("next-row").hidden = !identity || (!state.neighbours.length && $("next").hidden);
  $("strength-row").hidden = !identity || state.neighbours.length > 0;
}

function changeNeighbours(names) {
  state.neighbours = names;
  showNeighbours();
  showBeside();
  showCode();
}

$("next").addEventListener("change", () => changeNeighbours([...state.neighbours, $("next").value]));

// The adapters that are added to the chosen person's, each with its strength: `state.beside` is as `lora` takes it.
function showBeside() {
  const { identity } = chosenModel() ?? {};
  const shown = [identity, ...state.neighbours.map(who)];
  state.beside = state.beside.filter(({ name }) => !shown.includes(who(name)));
  const taken = [...shown, ...state.beside.map(({ name }) => who(name))];
  const others = state.models.filter((model) => model.identity && !taken.includes(model.identity));
  $("beside").replaceChildren(...state.beside.map((lora) => {
    const shown = element("output", {}, lora.scale.toFixed(2));
    const scaled = (event) => (shown.value = (lora.scale = Number(event.target.value)).toFixed(2));
    const slider = element("input", { type: "range", min: 0, max: 2, step: 0.05, value: lora.scale, ariaLabel: `Strength of ${lora.name}`, oninput: scaled });
    const remove = () => changeBeside(state.beside.filter((other) => other !== lora));
    const button = element("button", { type: "button", className: "quiet", ariaLabel: `Remove ${lora.name}`, onclick: remove }, "Remove");
    return element("li", {}, element("span", {}, lora.name, " ", shown), button, slider);
  }));
  $("add").replaceChildren(element("option", { value: "" }, "Add someone or a style"), ...others.map((model) => element("option", { value: model.identity }, model.identity)));
  const full = taken.filter(Boolean).length >= (state.limits?.max_adapters ?? 1);
  $("add").hidden = full || !others.length;
  $("beside-row").hidden = !state.beside.length && $("add").hidden;
}

function changeBeside(loras) {
  state.beside = loras;
  showBeside();
  showCode();
}

$("add").addEventListener("change", () => changeBeside([...state.beside, { name: $("add").value, scale: 1 }]));

function showLimits() {
  const { defaults, num_frames: lengths, max_inference_steps, max_takes, max_candidates, negative_prompt } = state.limits;
  const long = (frames) => `${frames} (${(frames / defaults.fps).toFixed(1)} s)`;
  const others = lengths.filter((frames) => frames !== defaults.num_frames);
  $("frames").replaceChildren(element("option", { value: "" }, long(defaults.num_frames)), ...others.map((frames) => element("option", { value: frames }, long(frames))));
  for (const [field, id] of Object.entries(FIELDS)) if (field in defaults && id !== "frames") $(id).placeholder = defaults[field];
  $("steps").max = max_inference_steps;
  $("takes").max = max_takes;
  $("candidates").max = max_candidates;
  $("negative-row").hidden = !negative_prompt;
}

// What the form asks for, as POST /v1/videos takes it.
function request() {
  const model = chosenModel(), version = $("version").value, likeness = Number($("strength").value);
  const body = { model: version ? `${model.id}@${version}` : model.id, prompt: $("prompt").value };
  const own = version ? `${model.identity}@${version}` : model.identity;
  if (state.neighbours.length) {
    Object.assign(body, { model: model.id.split(":")[0], people: [own, ...state.neighbours] });
    if (state.beside.length) body.lora = state.beside;
  } else if (state.beside.length) {
    const first = model.identity ? [{ name: own, scale: likeness }] : [];
    Object.assign(body, { model: model.id.split(":")[0], lora: [...first, ...state.beside] });
  } else if (model.identity && likeness !== 1) body.lora = { scale: likeness };
  for (const [field, id] of Object.entries(FIELDS)) {
    const value = $(id).value.trim();
    if (value !== "") body[field] = TEXTS.includes(field) ? value : Number(value);
  }
  if (model.identity && $("strict").checked) body.require_verified = true;
  return body;
}

let counting = 0;
function countPrompt() {
  clearTimeout(counting);
  const mine = (counting = setTimeout(async () => {
    const prompt = $("prompt").value.replaceAll("{class_word}", chosenModel()?.class_word ?? "person");
    const headers = { "Content-Type": "application/json" };
    let found = null;
    try {
      if (prompt) found = await (await call("prompts/length", { method: "POST", headers, body: JSON.stringify({ prompt }) })).json();
    } catch { /* the clip's own request says what is wrong */ }
    if (mine !== counting) return; // the text has changed since
    $("length").textContent = found ? `${found.tokens} of ${found.limit} tokens` : "";
    $("length").classList.toggle("over", Boolean(found) && found.tokens > found.limit);
  }, COUNT_MS));
}

// ---- the same request as code ----------------------------------------------------------------------------------

function showCode() {
  if (!$("code").open || !chosenModel()) return;
  const asked = request();
  const address = api.href.replace(/\/$/, "");
  const text = JSON.stringify; // its strings, numbers and objects are Python's too
  $("python").textContent = [
    "import os, time, httpx",
    "",
    `asked = ${text(asked, null, 4)}`,
    `headers = {"Authorization": f"Bearer {os.environ['MAGICID_API_KEY']}"}`,
    `with httpx.Client(base_url=${text(address)}, headers=headers) as api:`,
    '    video = api.post("/videos", json=asked).raise_for_status().json()',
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
    `  -d ${quoted(text(asked))}`,
  ].join("\n");
}

for (const event of ["input", "change"]) $("form").addEventListener(event, showCode);
$("code").addEventListener("toggle", showCode);
for (const button of document.querySelectorAll("[data-copies]")) {
  button.hidden = !navigator.clipboard; // browsers have it on secure pages only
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

// A field that is wrong is to be seen, also where its part is closed. Browsers point at it themselves once it is.
function reveal(field) {
  const part = field.closest("details");
  if (part) part.open = true;
}

$("form").addEventListener("invalid", (event) => reveal(event.target), true);

$("form").addEventListener("submit", async (event) => {
  event.preventDefault();
  show($("problem"));
  $("make").disabled = true;
  try {
    const video = await create(request());
    state.videos = new Map([[video.id, video], ...state.videos]);
    Object.assign(state, { chosen: video.id, made: state.made + 1 });
    render();
    if (matchMedia("(max-width: 760px)").matches) $("stage").scrollIntoView({ behavior: "smooth" });
    schedule(video.other_takes.length ? 0 : BUSY_MS);
  } catch (error) {
    show($("problem"), say(error));
    const field = $(FIELDS[error.param]);
    if (field) {
      reveal(field);
      field.focus();
    }
  } finally {
    $("make").disabled = false;
  }
});

// ---- the records -----------------------------------------------------------------------------------------------

const isOpen = (video) => video.status === "queued" || video.status === "in_progress";

async function refresh() {
  const { session, made } = state;
  let wait = IDLE_MS;
  try {
    const found = new Map();
    let after = "", page;
    do { // pages of at most 100
      const query = `videos?limit=${Math.min(100, state.limit - found.size)}${after && `&after=${after}`}`;
      page = await (await call(query)).json();
      for (const video of page.data) found.set(video.id, video);
      after = page.last_id;
    } while (page.has_more && found.size < state.limit);
    const statuses = new Set([...found.values()].map((video) => video.status));
    const loading = statuses.has("queued") && !statuses.has("in_progress") ? await whatIsAwaited() : "";
    const spending = [...found.values()].map((video) => `${video.id} ${isOpen(video)}`).join();
    if (spending !== state.spending) await showBudget(); // videos came or ended
    if (session !== state.session) return;
    if (made !== state.made) return schedule(0); // one was made while this list was on its way
    Object.assign(state, { videos: found, more: page.has_more, loading, spending });
    if (!found.has(state.chosen)) state.chosen = found.keys().next().value ?? null;
    render();
    if ([...found.values()].some(isOpen)) wait = BUSY_MS;
  } catch (error) {
    if (session !== state.session) return;
    $("load").textContent = say(error);
    wait = Math.max(error.retryMs || 0, RETRY_MS);
  }
  schedule(wait);
}

function schedule(wait) {
  clearTimeout(timer);
  timer = setTimeout(() => (document.hidden ? schedule(wait) : refresh()), wait);
}

async function act(path, method) {
  try {
    await call(path, { method });
  } catch (error) {
    $("state-note").textContent = say(error);
    return;
  }
  await refresh();
}

// ---- what is seen ----------------------------------------------------------------------------------------------

const beside = (video) => (video.lora ?? []).slice(1);
const neighbours = (video) => (video.people ?? []).slice(1);
const styles = (video) => beside(video).slice(neighbours(video).length);
const person = (video) => [video.model.split(":")[1] ?? "No one", ...beside(video).map(({ name }) => name)].map((name) => name.split("@")[0]).join(" + ");
const NOT_STEERED = {
  no_face: "no face was found",
  no_photos: "there are no photos to steer toward",
  blend: "the clip is a blend of people",
  other_recogniser: "the run used a different face model",
  unavailable: "the server lacks the face models",
};

function steering({ steering, steering_status: status, steered_toward: people }) {
  if (status === "applied") return `${steering} toward ${people.map(who).join(" and ")}`;
  return status in NOT_STEERED ? `not applied: ${NOT_STEERED[status]}` : null;
}

const likeness = (video) => (video.likenesses ?? []).filter((each) => each.likeness !== null).map((each) => {
  const verdict = { true: "verified, ", false: "not verified, " }[each.verified] ?? "";
  return `${video.people.length ? `${who(each.name)} ` : ""}${verdict}${each.likeness.toFixed(2)}`;
}).join("; ");
const ago = (seconds) => {
  const passed = Math.max(0, Date.now() / 1000 - seconds);
  if (passed < 60) return "just now";
  if (passed < 3600) return `${Math.floor(passed / 60)} min ago`;
  return passed < 86400 ? `${Math.floor(passed / 3600)} h ago` : new Date(1000 * seconds).toLocaleDateString();
};

// A clip that somebody stopped has not gone wrong.
const condition = (video) => (video.error?.code === "cancelled" ? "cancelled" : video.status);

function note(video) {
  if (video.status === "queued") {
    const again = video.attempt > 1 ? `, attempt ${video.attempt}` : "";
    return (video.queue_position ? `${video.queue_position} before it` : "next in the queue") + again;
  }
  if (video.status === "in_progress") return `${video.progress} %`;
  if (video.status === "failed") return condition(video) === "cancelled" ? "" : (video.error?.message ?? "");
  const other = video.verified === false ? ", but may not look like the person" : "";
  return `in ${Math.max(1, video.completed_at - video.created_at)} s${other}`;
}

function render() {
  const videos = [...state.videos.values()];
  const count = (status) => videos.filter((video) => video.status === status).length;
  const parts = [[count("queued"), "waiting"], [count("in_progress"), "in progress"]].filter(([n]) => n);
  $("load").textContent = parts.map(([n, what]) => `${n} ${what}`).join(" · ");
  $("nothing").hidden = videos.length > 0;
  $("history-title").textContent = videos.some((video) => video.tenant) ? "Everybody's clips" : "Your clips"; // admins' keys see whose
  $("older").hidden = !state.more;
  for (const [id, card] of cards) if (!state.videos.has(id)) { card.item.remove(); cards.delete(id); }
  for (const [number, video] of videos.entries()) {
    const { item } = card(video);
    if ($("cards").children[number] !== item) $("cards").insertBefore(item, $("cards").children[number] ?? null);
  }
  showStage();
}

function card(video) {
  let made = cards.get(video.id);
  if (!made) {
    made = { picture: element("span", { className: "picture" }), tag: element("span", { className: "tag" }), line: element("span", { className: "line" }) };
    const who = element("span", { className: "who" }, element("span", {}, person(video)), made.tag);
    made.button = element("button", { type: "button", className: "card", onclick: () => choose(video.id) }, made.picture, who, element("span", { className: "line" }, video.prompt), made.line);
    made.item = element("li", {}, made.button);
    cards.set(video.id, made);
  }
  made.tag.className = `tag ${condition(video)}`;
  made.tag.textContent = WORDS[condition(video)];
  made.line.textContent = [video.tenant, isOpen(video) ? note(video) : ago(video.created_at), video.verified === false ? "not verified" : ""].filter(Boolean).join(" · ");
  made.button.ariaPressed = String(video.id === state.chosen);
  if (video.status === "in_progress") {
    const bar = made.picture.querySelector("progress") ?? element("progress", { max: 100, ariaLabel: "progress" });
    bar.value = video.progress;
    made.picture.replaceChildren(bar);
  } else if (video.status === "completed") {
    if (!made.picture.querySelector("img") && !made.loading) loadPicture(video.id, made);
  } else {
    made.picture.replaceChildren(element("span", { className: "dim", ariaHidden: "true" }, video.status === "failed" ? "×" : "…"));
  }
  return made;
}

async function loadPicture(id, made) {
  made.loading = true;
  const session = state.session;
  try {
    const blob = await (await call(`videos/${id}/content?variant=thumbnail`)).blob();
    if (session !== state.session) return;
    pictures.set(id, URL.createObjectURL(blob));
    made.picture.replaceChildren(element("img", { src: pictures.get(id), alt: "" }));
  } catch {
    made.loading = false; // the next refresh tries again
  }
}

function choose(id) {
  state.chosen = id;
  render();
}

function dropClip() {
  if (clip.url) URL.revokeObjectURL(clip.url);
  clip = { id: null, url: null };
}

function showStage() {
  const video = state.videos.get(state.chosen);
  $("stage").hidden = !video;
  if (!video) return;
  $("state").className = `tag ${condition(video)}`;
  $("state").textContent = WORDS[condition(video)];
  $("state-note").textContent = note(video);
  $("progress").hidden = !isOpen(video);
  $("progress").value = video.progress;
  $("words").textContent = video.prompt;
  const added = styles(video).map(({ name, scale }) => `${name} (${scale.toFixed(2)})`).join(", ");
  const rows = { Team: video.tenant, Who: person(video), Version: video.lora_version, With: added || null, Likeness: likeness(video) || null, Steering: steering(video), Tries: video.candidates > 1 ? video.candidates_made : null, Length: `${video.seconds} s`, Size: video.size, Seed: video.seed };
  if (video.expires_at) rows["Kept until"] = new Date(1000 * video.expires_at).toLocaleDateString();
  const shown = Object.entries(rows).filter(([, value]) => value !== null);
  $("facts").replaceChildren(...shown.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, String(value))]));
  showScreen(video);
  showActs(video);
}

function showScreen(video) {
  const loading = video.status === "queued" ? state.loading : "";
  const mark = `${video.id} ${video.status} ${loading}`;
  if ($("screen").dataset.shows === mark) return;
  $("screen").dataset.shows = mark;
  if (clip.id !== video.id) dropClip();
  if (isOpen(video)) {
    const ring = element("div", { className: `ring ${video.status === "queued" ? "waits" : ""}` });
    $("screen").replaceChildren(element("div", {}, ring, ...(loading ? [element("p", {}, loading)] : [])));
  } else if (video.status === "failed") $("screen").replaceChildren(element("p", {}, "There is no clip."));
  else loadClip(video, mark);
}

async function loadClip(video, mark) {
  $("screen").replaceChildren(element("div", { className: "ring" }));
  try {
    const blob = await (await call(`videos/${video.id}/content`)).blob();
    if ($("screen").dataset.shows !== mark) return;
    dropClip();
    clip = { id: video.id, url: URL.createObjectURL(blob) };
    const player = element("video", { src: clip.url, controls: true, loop: true, muted: true, autoplay: true, playsInline: true, id: "player" });
    $("screen").replaceChildren(player);
    showActs(video);
  } catch (error) {
    if ($("screen").dataset.shows !== mark) return;
    $("screen").replaceChildren(element("p", {}, say(error)));
    delete $("screen").dataset.shows;
  }
}

function showActs(video) {
  const mark = `${video.id} ${video.status} ${clip.id === video.id}`;
  if ($("acts").dataset.shows === mark) return;
  $("acts").dataset.shows = mark;
  const acts = [];
  if (clip.id === video.id && video.status === "completed") acts.push(["Download", () => element("a", { href: clip.url, download: `${video.id}.mp4` }).click()]);
  if (isOpen(video)) acts.push(["Cancel", () => act(`videos/${video.id}/cancel`, "POST")]);
  acts.push(["Use again", () => useAgain(video)]);
  const buttons = acts.map(([text, onclick]) => element("button", { type: "button", onclick }, text));
  const remove = () => confirm("Delete this clip for good?") && act(`videos/${video.id}`, "DELETE");
  if (!isOpen(video)) buttons.push(element("button", { type: "button", className: "danger", onclick: remove }, "Delete"));
  $("acts").replaceChildren(...buttons);
}

function useAgain(video) {
  const [name, version] = video.model.split("@");
  const radio = [...$("form").elements.model].find((input) => input.value === name);
  if (radio) radio.checked = true;
  const short = (name) => {
    const [identity, made] = name.split("@");
    return made === usualVersion(state.models.find((model) => model.identity === identity)) ? identity : name;
  };
  state.neighbours = neighbours(video).map(short);
  state.beside = styles(video).map(({ name, scale }) => ({ name: short(name), scale }));
  showVersions();
  const offered = [...$("version").options].some((option) => option.value === version);
  $("version").value = offered && version !== usualVersion(chosenModel()) ? version : "";
  $("prompt").value = video.prompt;
  const requested = { ...video, steering: video.steering_requested };
  for (const [field, id] of Object.entries(FIELDS)) $(id).value = requested[field] === state.limits.defaults[field] ? "" : (requested[field] ?? "");
  $("strict").checked = video.require_verified;
  $("strength").value = video.lora_scale ?? 1;
  $("strength").dispatchEvent(new Event("input", { bubbles: true }));
  countPrompt();
  $("more").open = true; // what was restored is to be seen
  $("prompt").focus();
}

$("older").addEventListener("click", () => {
  state.limit += PAGE;
  refresh();
});
document.addEventListener("visibilitychange", () => document.hidden || !state.key || refresh());

// ---- begin -----------------------------------------------------------------------------------------------------

if (state.key) enterWhenUp().catch((error) => state.key && leave(say(error)));
else leave();
