// Generates src/lib/types.ts from the admin API's OpenAPI document. Fails if the file was stale.

import { readFileSync, writeFileSync } from 'node:fs';
import openapiTS, { astToString } from 'openapi-typescript';
import { format, resolveConfig } from 'prettier';

const SOURCE = 'docs/reference/api/placement.json';
const TARGET = 'src/lib/types.ts';

// The console needs only the schemas. Their descriptions stay in the document.
const document = JSON.parse(readFileSync(`../${SOURCE}`, 'utf8'));
const options = { rootTypes: true, rootTypesNoSchemaPrefix: true, defaultNonNullable: false };
const ast = await openapiTS({ ...document, paths: {} }, options);
const types = astToString(ast, { formatOptions: { removeComments: true } });

const header = `// Generated from ${SOURCE} by \`npm run types\`. Do not edit.\n\n`;
const text = await format(header + types, { ...(await resolveConfig(TARGET)), filepath: TARGET });
if (text !== readFileSync(TARGET, 'utf8')) {
  writeFileSync(TARGET, text);
  console.error(`console/${TARGET} was out of date and has been regenerated: commit it`);
  process.exitCode = 1;
}
