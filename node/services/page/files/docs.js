// /docs: searches the reference, and opens the entry that a link points to. The reference is readable without this.

const search = document.getElementById('search');
const entries = [...document.querySelectorAll('details')];

const filterEntries = () => {
  const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
  for (const entry of entries) entry.hidden = !words.every((word) => entry.dataset.words.includes(word));
  for (const section of document.querySelectorAll('section[id]')) {
    section.hidden = !section.querySelector('details:not([hidden])');
  }
  document.getElementById('introduction').hidden = words.length > 0;
  document.getElementById('no-match').hidden = entries.some((entry) => !entry.hidden);
};

const revealTarget = () => {
  const target = document.getElementById(location.hash.slice(1));
  if (!target) return;
  search.value = '';
  filterEntries();
  target.open = true;
  target.scrollIntoView();
};

const focusSearch = (event) => {
  if (event.key !== '/' || event.target === search) return;
  event.preventDefault();
  search.focus();
};

for (const address of document.querySelectorAll('.origin')) address.textContent = location.origin;
search.addEventListener('input', filterEntries);
document.addEventListener('keydown', focusSearch);
addEventListener('hashchange', revealTarget);
revealTarget();
