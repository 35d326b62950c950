// The client for the HTTP API, which the page uses as any other client would.

import { emit } from "./events.js";

export const API_URL = new URL("v1/", document.baseURI);
export const KEY_STORAGE = "magicid.key"; // The API key's name in the tab's sessionStorage.
export const RETRY_MS = 3000;
export const SIGN_ON_EXPIRED = 440; // The status of the page's own ApiError for that case. The API never returns it.
const MAX_PAGE_SIZE = 100;

// `number` increases at each sign-out, so that a late response for an earlier key can be recognised and ignored.
// `key` is null while the user is signed out, and "" if a proxy adds the key. `caller` is the result of GET /v1/caller.
export const session = { key: null, number: 0, caller: null };

export class ApiError extends Error {
  constructor(status, message, retryMs, param, code) {
    super(message);
    Object.assign(this, { status, retryMs, param, code });
  }
}

// Turn an API message, such as "problem — action", into a sentence. An action that names a route is advice for
// programmers, and is left out.
export function asSentence(message) {
  const text = message.replace(/(?:[:;.?]| —) (?:(?![:;.?—] ).)*\b(?:GET|POST|PUT|DELETE) \/v1\/.*$/, "");
  return text[0].toUpperCase() + text.slice(1).replace(/([^.?])$/, "$1.");
}

export const errorMessage = (error) =>
  error instanceof ApiError ? asSentence(error.message) : "The endpoint cannot be reached. Try again in a moment.";

// Wait for `ms` milliseconds, or until the optional `signal` aborts.
export const pause = (ms, signal) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
    signal?.addEventListener("abort", resolve);
  });

const requestHeaders = () => ({
  ...(session.key && { Authorization: `Bearer ${session.key}` }),
  Accept: "application/json, */*", // Otherwise a sign-on proxy may start a sign-in, which cancels that of another tab.
  "X-Magicid-Page": "1", // See `serve.api.sign_on`.
});

// A proxy may end an upload without a response that the page can read. A small request reveals an expired sign-on.
async function explainFailedUpload(error) {
  const reason = await call("caller").catch((probeError) => probeError);
  throw reason.status === SIGN_ON_EXPIRED ? reason : error;
}

// Send a request, and return the response or throw an ApiError. The option `json` is sent as the body.
export async function call(path, { json, ...options } = {}) {
  const { number } = session;
  const headers = { ...requestHeaders(), ...options.headers };
  if (json) {
    headers["Content-Type"] = "application/json";
    options.body = JSON.stringify(json);
  }
  const sent = fetch(new URL(path, API_URL), { ...options, headers, cache: "no-store", redirect: "manual" });
  const response = await (options.body instanceof Blob ? sent.catch(explainFailedUpload) : sent);
  return checked(response, number);
}

// Upload a file, and return the response's JSON. `onProgress` receives the sent fraction, which fetch cannot report.
export async function putWithProgress(path, file, onProgress, signal) {
  const { number } = session;
  signal.throwIfAborted();
  const request = new XMLHttpRequest();
  const url = new URL(path, API_URL);
  request.open("PUT", url);
  for (const [name, value] of Object.entries(requestHeaders())) request.setRequestHeader(name, value);
  request.upload.onprogress = ({ loaded, total }) => onProgress(total ? loaded / total : 1);
  signal.addEventListener("abort", () => request.abort());
  await new Promise((resolve, reject) => {
    request.onload = (event) => (request.responseURL === url.href ? resolve() : reject(event)); // It follows redirects.
    request.onerror = request.onabort = reject;
    request.send(file);
  }).catch((error) => (signal.aborted ? Promise.reject(error) : explainFailedUpload(error)));
  const headers = ["Retry-After", "Content-Type"].map((name) => [name, request.getResponseHeader(name) ?? ""]);
  return (await checked(new Response(request.response, { status: request.status, headers }), number)).json();
}

// Without a session, a sign-on proxy redirects, returns its sign-in page, or denies the request in its own format.
function isSignInDemand(response, error) {
  if (response.ok) return Boolean(response.headers.get("Content-Type")?.startsWith("text/html"));
  if (response.status === 401) return error?.code !== "invalid_api_key";
  return response.type === "opaqueredirect" || (response.status === 403 && typeof error?.code !== "string");
}

// Return a successful response, or throw its ApiError. `number` is that of the session that sent the request.
async function checked(response, number) {
  // A gateway's error is not in the API's JSON format.
  const error = response.ok ? null : (await response.json().catch(() => null))?.error;
  if (isSignInDemand(response, error)) {
    emit("sign-on-checked", { isExpired: true });
    throw new ApiError(SIGN_ON_EXPIRED, "Your sign-on has expired. Sign in again, and then retry.");
  }
  if (response.ok || error?.code) emit("sign-on-checked", { isExpired: false });
  if (response.ok) return response;
  if (response.status === 401 && number === session.number && session.key) emit("key-rejected");
  const retryMs = 1000 * Number(response.headers.get("Retry-After") || 0);
  const message = error?.message ?? `The endpoint returned HTTP ${response.status}.`;
  throw new ApiError(response.status, message, retryMs, error?.param, error?.code);
}

export const callJson = async (path, options) => (await call(path, options)).json();

// Send a request that is safe to repeat, and repeat it twice if `isTransient(error)` holds.
export async function callWithRetries(path, options, isTransient) {
  const { number } = session;
  for (let attempt = 1; ; attempt++) {
    try {
      return await callJson(path, options);
    } catch (error) {
      if (attempt === 3 || !isTransient(error)) throw error;
      await pause(error.retryMs || 500 * attempt);
      if (number !== session.number) throw error;
    }
  }
}

// Read up to `limit` items of a list route.
export async function list(path, limit) {
  const items = [];
  let page;
  do {
    const after = page ? `&after=${encodeURIComponent(page.last_id)}` : "";
    page = await callJson(`${path}?limit=${Math.min(MAX_PAGE_SIZE, limit - items.length)}${after}`);
    items.push(...page.data);
  } while (page.has_more && items.length < limit);
  return { items, hasMore: page.has_more };
}
