// Reads an object of documents on stdin, and prints the errors and warnings of the official parser for each.
const { Parser } = require("@asyncapi/parser");

(async () => {
  const parser = new Parser();
  const found = {};
  for (const [name, text] of Object.entries(JSON.parse(require("fs").readFileSync(0, "utf8")))) {
    const { document, diagnostics } = await parser.parse(text);
    found[name] = {
      problems: diagnostics.filter((one) => one.severity < 2).map((one) => `${one.path.join(".")}: ${one.message}`),
      operations: document ? document.operations().all().map((one) => one.id()) : null,
      version: document ? document.info().version() : null,
    };
  }
  console.log(JSON.stringify(found));
})();
