// The prompt of the video form: its examples, its length and the warning about words that the model does not know.

import { classWords, selectedModel } from "./adapter-picker.js";
import { callJson } from "./api.js";
import { catalog } from "./catalog.js";
import { $, button, clear, replaceIfChanged, show } from "./dom.js";
import { emit, on } from "./events.js";

const CHECK_DELAY_MS = 400;

let examples = []; // The examples as they are displayed.
let checkTimer = 0;
let checkedPrompt = "";

const withClassWord = (prompt) => prompt.replaceAll("{class_word}", selectedModel()?.class_word ?? "person");

function fillExample(template) {
  const words = catalog.limits.draws_people_separately ? [withClassWord("{class_word}")] : classWords();
  const people = words.map((word) => `${/^[aeiou]/i.test(word) ? "an" : "a"} ${word}`);
  return template.replace("a {class_word}", () => people.join(" and "));
}

function showExamples() {
  const templates = catalog.limits?.example_prompts ?? [];
  const chosen = examples.indexOf($("prompt").value);
  examples = templates.map(fillExample);
  $("people-hint").hidden = !catalog.limits?.draws_people_separately || classWords().length < 2;
  // A chosen example follows the person, so that it does not keep another person's class word.
  if (chosen >= 0 && $("prompt").value !== examples[chosen]) $("prompt").value = examples[chosen];
  $("prompt").placeholder = examples[0] ?? "";
  replaceIfChanged($("examples"), examples, () => examples.map((text) => button(text, () => useExample(text))));
}

function useExample(text) {
  $("prompt").value = text;
  emit("request-changed");
}

function checkPrompt() {
  const prompt = withClassWord($("prompt").value);
  if (prompt === checkedPrompt) return;
  checkedPrompt = prompt;
  clearTimeout(checkTimer);
  checkTimer = setTimeout(async () => {
    // Errors are ignored, because submitting the form reports them.
    const result = prompt && (await callJson("prompts/length", { method: "POST", json: { prompt } }).catch(() => null));
    if (prompt === checkedPrompt) showCheck(result);
  }, CHECK_DELAY_MS);
}

function showCheck(result) {
  $("length").textContent = result ? `${result.tokens} of ${result.limit} tokens` : "";
  $("length").classList.toggle("over", Boolean(result) && result.tokens > result.limit);
  show($("prompt-warning"), result?.prompt_warning);
}

on("request-changed", () => {
  showExamples();
  checkPrompt();
});
on("signed-out", () => {
  examples = [];
  checkedPrompt = "";
  clear($("examples"));
  showCheck(null);
});
