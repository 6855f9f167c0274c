// Prints each call, getter, option and class of errors that the TypeScript package declares.
// The argument is a program beside which the package is installed.

import { createRequire } from "node:module";
import { dirname } from "node:path";

const index = createRequire(process.argv[2]).resolve("atoll-client").replace(/js$/, "d.ts");
const ts = createRequire(new URL("../../typescript/", import.meta.url))("typescript");
const program = ts.createProgram([index], { strict: true, types: [], lib: ["lib.esnext.d.ts"] });
const checker = program.getTypeChecker();
const isOwn = (node) => node?.getSourceFile().fileName.startsWith(dirname(index));
// `Type.isClass` misses a generic class with its arguments, such as `Stream<Body>`.
const isClass = (type) => Boolean(type.symbol?.flags & ts.SymbolFlags.Class);

function print(name, declaration) {
  console.log(name);
  for (const parameter of declaration.parameters) {
    const type = checker.getTypeAtLocation(parameter);
    for (const choice of (type.isUnion() ? type.types : [type]).filter((it) => !isClass(it))) {
      const options = choice.getProperties().filter((it) => isOwn(it.declarations?.[0]));
      for (const option of options) console.log(`${name}(${option.name})`);
    }
  }
}

for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(index)))) {
  const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  if (symbol.flags & ts.SymbolFlags.Function) print(symbol.name, symbol.valueDeclaration);
  if (!(symbol.flags & ts.SymbolFlags.Class)) continue;
  if (symbol.name.endsWith("Error")) console.log(symbol.name);
  for (const { name, valueDeclaration: member } of checker.getDeclaredTypeOfSymbol(symbol).getProperties()) {
    if (isOwn(member) && member.parameters && ts.isIdentifier(member.name)) {
      print(`${member.parent.name.text}.${name}`, member);
    }
  }
}
