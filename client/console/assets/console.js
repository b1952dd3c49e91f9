// Keeps a page up to date, and counts the selected volumes. All else works without this script.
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
  if (old.nodeName === "DETAILS") fresh.open = old.open;
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [have, want] = [[...old.childNodes], [...fresh.childNodes]];
  want.forEach((node, index) => (have[index] ? update(have[index], node) : old.append(node)));
  have.slice(want.length).forEach((node) => node.remove());
}

const checkboxes = () => [...document.querySelectorAll(".pick input")];
const selection = () => new Set(checkboxes().filter((box) => box.checked).map((box) => box.value));

// Selects volumes by name. A refresh reuses rows by position, so otherwise: 1. The user selects the second row.
// 2. A new volume sorts before it. 3. The checkbox stays selected, and now stands for another volume.
function select(names) {
  const all = document.getElementById("all");
  if (!all) return;
  for (const box of checkboxes()) box.checked = names.has(box.value);
  const count = selection().size;
  all.checked = count === checkboxes().length;
  all.indeterminate = count > 0 && !all.checked;
  all.nextElementSibling.dataset.count = count;
}

async function follow() {
  for (let heard = Date.now(); "live" in document.body.dataset; ) {
    await new Promise((resolve) => setTimeout(resolve, PERIOD_MS));
    if (document.hidden) continue;
    try {
      const fresh = await load(location.href);
      if (!fresh.getElementById("main")) throw new Error("not a page of the console");
      document.title = fresh.title;
      const selected = selection();
      update(document.body, fresh.body);
      select(selected);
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
    const command = form.querySelector("#command");
    try {
      update(command, (await load(`do?typing=1&${values}`)).getElementById("command"));
      shown = values;
    } catch {
      // The command for the earlier values is not the one that will run.
      command.textContent = "Unknown: the console is not responding.";
      shown = undefined;
    }
  };
  form.addEventListener("input", () => (last = last.then(show)));
  // A double click must not grow a volume twice.
  form.addEventListener("submit", () => (form.querySelector("button").disabled = true));
  addEventListener("pageshow", () => (form.querySelector("button").disabled = false));
}

document.querySelectorAll("#form").forEach(followForm);
addEventListener("change", ({ target }) => {
  if (target.id === "all") checkboxes().forEach((box) => (box.checked = target.checked));
  select(selection());
});
select(selection());
follow();
