// Flattens an OpenAPI document into a list of endpoints. Performs no I/O.

interface Parameter {
  name?: string;
  in?: string;
  required?: boolean;
  description?: string;
  schema?: { type?: string; example?: unknown };
  $ref?: string;
}

interface Schema {
  $ref?: string;
  example?: unknown;
  examples?: unknown[];
}

interface Media {
  example?: unknown;
  examples?: Record<string, { value?: unknown }>;
  schema?: Schema;
}

interface Operation {
  summary?: string;
  description?: string;
  parameters?: Parameter[];
  requestBody?: { content?: Record<string, Media> };
  responses?: Record<string, { description?: string; $ref?: string }>;
}

export interface OpenApi {
  paths?: Record<string, Record<string, unknown>>;
  components?: {
    parameters?: Record<string, Parameter>;
    responses?: Record<string, { description?: string }>;
    schemas?: Record<string, Schema>;
  };
}

export interface Endpoint {
  method: string;
  path: string;
  summary: string;
  description: string;
  parameters: { name: string; in: string; required: boolean; description: string; type: string }[];
  responses: { status: string; description: string }[];
  curl: (base: string) => string;
}

const METHODS = ['get', 'head', 'put', 'post', 'patch', 'delete'];

export function listEndpoints(spec: OpenApi): Endpoint[] {
  const endpoints: Endpoint[] = [];
  for (const [path, item] of Object.entries(spec.paths ?? {})) {
    const pathParameters = (item.parameters ?? []) as Parameter[];
    for (const method of METHODS) {
      const operation = item[method] as Operation | undefined;
      if (operation) endpoints.push(toEndpoint(spec, path, method, operation, pathParameters));
    }
  }
  return endpoints;
}

const refName = (ref: string): string => ref.split('/').at(-1) ?? '';

function toEndpoint(
  spec: OpenApi,
  path: string,
  method: string,
  operation: Operation,
  pathParameters: Parameter[],
): Endpoint {
  const parameters = [...pathParameters, ...(operation.parameters ?? [])].map((entry) => {
    const parameter = entry.$ref
      ? (spec.components?.parameters?.[refName(entry.$ref)] ?? {})
      : entry;
    return {
      name: parameter.name ?? '',
      in: parameter.in ?? '',
      required: parameter.required === true,
      description: parameter.description ?? '',
      type: parameter.schema?.type ?? '',
    };
  });
  const responses = Object.entries(operation.responses ?? {}).map(([status, response]) => ({
    status,
    description:
      (response.$ref
        ? spec.components?.responses?.[refName(response.$ref)]?.description
        : response.description) ?? '',
  }));
  return {
    method,
    path,
    summary: operation.summary ?? '',
    description: operation.description ?? '',
    parameters,
    responses,
    curl: (base) => curl(spec, base, path, method, operation),
  };
}

/** Returns the example request body from the media type or its schema, if there is one. */
function exampleBody(spec: OpenApi, { example, examples, schema }: Media): unknown {
  const resolved = schema?.$ref ? spec.components?.schemas?.[refName(schema.$ref)] : schema;
  return (
    example ??
    Object.values(examples ?? {})[0]?.value ??
    resolved?.example ??
    resolved?.examples?.[0]
  );
}

function curl(
  spec: OpenApi,
  base: string,
  path: string,
  method: string,
  operation: Operation,
): string {
  const args = ['curl'];
  // With `-X HEAD`, curl would wait for a body that never arrives.
  if (method === 'head') args.push('-I');
  else if (method !== 'get') args.push('-X', method.toUpperCase());
  const [type, media] = Object.entries(operation.requestBody?.content ?? {})[0] ?? [];
  if (media && (type === 'application/json' || type?.endsWith('+json'))) {
    const example = exampleBody(spec, media);
    const body =
      example === undefined
        ? '@body.json'
        : `'${JSON.stringify(example).replaceAll("'", "'\\''")}'`;
    args.push(`-H 'content-type: ${type}'`, `-d ${body}`);
  } else if (type) {
    args.push("--data-binary 'a value'");
  }
  return `${args.join(' ')} '${base}${path}'`;
}
