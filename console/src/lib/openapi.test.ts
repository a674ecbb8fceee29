import { expect, test } from 'vitest';
import { listEndpoints, type OpenApi } from './openapi.ts';

const json = (media: object) => ({ requestBody: { content: { 'application/json': media } } });

function commands(operations: Record<string, unknown>, schemas = {}): string[] {
  const spec: OpenApi = { paths: { '/x': operations }, components: { schemas } };
  return listEndpoints(spec).map((operation) => operation.curl('http://h'));
}

test('curl commands are runnable as shown', () => {
  expect(commands({ get: {}, head: {}, delete: {} })).toEqual([
    "curl 'http://h/x'",
    "curl -I 'http://h/x'",
    "curl -X DELETE 'http://h/x'",
  ]);
  expect(
    commands({ put: { requestBody: { content: { 'application/octet-stream': {} } } } }),
  ).toEqual(["curl -X PUT --data-binary 'a value' 'http://h/x'"]);
});

test('the request body comes from any example in the spec', () => {
  const withBody = (body: string) => [
    `curl -X POST -H 'content-type: application/json' -d ${body} 'http://h/x'`,
  ];
  const schema = { $ref: '#/components/schemas/Batch' };
  expect(commands({ post: json({ example: { a: "it's" } }) })).toEqual(
    withBody(`'{"a":"it'\\''s"}'`),
  );
  expect(commands({ post: json({ examples: { one: { value: [1] } } }) })).toEqual(
    withBody("'[1]'"),
  );
  expect(commands({ post: json({ schema }) }, { Batch: { example: { ops: [] } } })).toEqual(
    withBody(`'{"ops":[]}'`),
  );
  expect(commands({ post: json({ schema }) }, { Batch: {} })).toEqual(withBody('@body.json'));
});
