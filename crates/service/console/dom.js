// Builds elements. Data from the cluster enters the page only as text nodes.

export const byId = (id) => document.getElementById(id);

export function element(name, content = '', className = '') {
  const created = document.createElement(name);
  if (content !== '') created.append(content);
  if (className) created.className = className;
  return created;
}

// A # marks a column of numbers.
for (const table of document.querySelectorAll('[data-titles]')) {
  const head = (title) => element('th', title.replace('#', ''), title[0] === '#' && 'number');
  table.createTHead().insertRow().append(...table.dataset.titles.split('|').map(head));
}

// Leaves equal text alone, so that screen readers don't announce it again.
export function setText(id, text) {
  if (byId(id).textContent !== text) byId(id).textContent = text;
}

// Makes a button ask before it acts. A double click is no confirmation.
export function confirming(button, label, act) {
  const reset = () => { button.textContent = label; };
  reset();
  button.onblur = reset;
  button.onclick = (event) => {
    if (event.detail > 1) return;
    button.focus(); // Safari does not focus a clicked button
    if (button.textContent === label) return button.prepend('Confirm: ');
    reset();
    act();
  };
  return button;
}

export const cell = (content, className) => element('td', content ?? '', className);

// Fills the table of a tab with arrays of cells. On a phone each cell shows its column's title.
export function showRows(tab, rows) {
  const body = byId(`${tab}-rows`);
  const titles = body.parentElement.tHead.rows[0].cells;
  const focused = body.contains(document.activeElement) && document.activeElement.href;
  body.replaceChildren(...rows.map((cells) => {
    const row = element('tr');
    cells.forEach((td, column) => { td.dataset.label = titles[column].textContent; });
    row.append(...cells);
    return row;
  }));
  if (focused) [...body.querySelectorAll('a')].find((link) => link.href === focused)?.focus();
}

// Links to the page of the current list that starts at `from`, if there is one.
export function showNext(from) {
  byId('next').hidden = !from;
  if (!from) return;
  const [tab, query] = location.hash.split('?');
  const params = new URLSearchParams(query);
  params.set('from', from);
  byId('next').href = `${tab}?${params}`;
}

export function size(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit++) bytes /= 1024;
  return `${bytes < 10 && unit ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

export const age = (ms) => {
  const minutes = Math.floor(ms / 60000);
  if (minutes < 1) return `${Math.floor(ms / 1000)} s`;
  return minutes < 120 ? `${minutes} min` : `${Math.floor(minutes / 60)} h`;
};
