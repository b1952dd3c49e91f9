// Keeps a page up to date. All else works without this script.
"use strict";

const PERIOD_MS = 2000;
const TIMEOUT_MS = 10000;

async function load(address) {
  const response = await fetch(address, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.status === 401) location.reload();
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

// Changes only what differs, so that focus, selection and typed text stay.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.nodeType !== Node.ELEMENT_NODE) return old.replaceWith(fresh);
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [have, want] = [[...old.childNodes], [...fresh.childNodes]];
  want.forEach((node, index) => (have[index] ? update(have[index], node) : old.append(node)));
  have.slice(want.length).forEach((node) => node.remove());
}

async function follow() {
  for (let heard = Date.now(); "live" in document.body.dataset; ) {
    await new Promise((resolve) => setTimeout(resolve, PERIOD_MS));
    if (document.hidden) continue;
    try {
      const fresh = await load(location.href);
      if (!fresh.getElementById("main")) throw new Error("not a page of the console");
      document.title = fresh.title;
      update(document.body, fresh.body);
      heard = Date.now();
    } catch {
      const banner = document.getElementById("lost");
      banner.textContent = `The console is not responding. Last updated: ${new Date(heard).toLocaleString()}.`;
      banner.hidden = false;
      document.getElementById("main").classList.add("stale");
    }
  }
}

// The server makes the command, so that it is the one that will run.
function followForm(form) {
  let last = Promise.resolve();
  let shown;
  const show = async () => {
    const values = String(new URLSearchParams(new FormData(form)));
    if (values === shown) return;
    update(form.querySelector("#command"), (await load(`do?typing=1&${values}`)).getElementById("command"));
    shown = values;
  };
  form.addEventListener("input", () => (last = last.then(show, show)));
  // A double click must not grow a volume twice.
  form.addEventListener("submit", () => (form.querySelector("button").disabled = true));
  addEventListener("pageshow", () => (form.querySelector("button").disabled = false));
}

document.querySelectorAll("#form").forEach(followForm);
follow();
