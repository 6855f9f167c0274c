// Ranks the pages for users above the references, and those above the pages for contributors.
// It prefers a section that has the question as a phrase, and adds the manual's terms for some other words.
// mdBook has no settings for these, so this wraps the search of its library.
(() => {
  const WEIGHTS = [
    [/^(docs\/(design|formats|adr)\/|docs\/(ARCHITECTURE|testing|simulator|known-failures)\.|crates\/|scenarios\/|CONTRIBUTING\.)/, 0.4],
    [/^reference\/grpc\//, 0.4],
    [/^reference\//, 0.6],
  ];
  const PHRASE_WEIGHT = 3;
  const SYNONYMS = [
    [/\brotat(e|ing|ion)\b/i, "renew certificates"],
    [/\bgolang\b/i, "Go gRPC"],
    [/\bpub[/ -]?sub\b/i, "publish-subscribe"],
    [/\b2pc\b/i, "two-phase commit"],
  ];
  const search = elasticlunr.Index.prototype.search;
  elasticlunr.Index.prototype.search = function (query, options) {
    const terms = SYNONYMS.filter(([pattern]) => pattern.test(query)).map(([, term]) => term);
    const results = search.call(this, [query, ...terms].join(" "), options);
    const phrase = query.toLowerCase();
    for (const result of results) {
      const url = window.search.doc_urls[result.ref];
      result.score *= WEIGHTS.find(([pattern]) => pattern.test(url))?.[1] ?? 1;
      const { title, body } = this.documentStore.getDoc(result.ref);
      if (phrase.includes(" ") && `${title} ${body}`.toLowerCase().includes(phrase)) {
        result.score *= PHRASE_WEIGHT;
      }
    }
    return results.sort((a, b) => b.score - a.score);
  };
})();
