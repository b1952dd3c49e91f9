// Renders the Mermaid diagrams in the colours of mdBook's theme.
(() => {
  const page = document.documentElement;
  const theme = () => (page.matches(".ayu, .coal, .navy") ? "dark" : "default");
  const initial = theme();
  mermaid.initialize({ startOnLoad: true, theme: initial, fontFamily: "sans-serif" });
  // Mermaid replaces the source of a diagram with its image, so other colours require a reload.
  if (document.querySelector(".mermaid")) {
    new MutationObserver(() => theme() !== initial && location.reload()).observe(page, { attributeFilter: ["class"] });
  }
})();
