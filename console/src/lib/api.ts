// HTTP client for the placement member that served this page. Failures are thrown as `ApiError`,
// which carries the server's problem details (RFC 9457).

export interface ProblemDetails {
  title: string;
  status: number;
  detail: string;
  code: string;
  retryable: boolean;
  request_id?: string;
}

export class ApiError extends Error {
  readonly problem: ProblemDetails;

  constructor(problem: ProblemDetails) {
    super(problem.detail || problem.title);
    this.problem = problem;
  }
}

const UNREACHABLE: ProblemDetails = {
  title: 'No response',
  status: 0,
  detail: 'The placement member that served this page is unreachable.',
  code: 'unreachable',
  retryable: true,
};

/** Called on a 401 response: the session is missing or has ended. */
let unauthorizedHandler = (): void => undefined;

export function onUnauthorized(handler: () => void): void {
  unauthorizedHandler = handler;
}

/** Returns the response if its status is 2xx or in `expected`. Otherwise throws an `ApiError`. */
export async function request(
  path: string,
  init: RequestInit = {},
  expected: number[] = [],
): Promise<Response> {
  let response: Response;
  try {
    const headers = new Headers(init.headers);
    // CSRF protection: the session cookie is accepted only with this header, which a cross-site
    // page cannot send.
    headers.set('x-holdfast-console', '1');
    response = await fetch(path, { ...init, headers });
  } catch (error) {
    if (error instanceof DOMException && error.name === 'AbortError') throw error;
    throw new ApiError(UNREACHABLE);
  }
  if (response.ok || expected.includes(response.status)) return response;
  if (response.status === 401 && path !== '/v1/session') unauthorizedHandler();
  throw new ApiError(await toProblem(response));
}

async function toProblem(response: Response): Promise<ProblemDetails> {
  const text = await response.text();
  const fallback: ProblemDetails = {
    title: response.statusText || 'Request failed',
    status: response.status,
    detail: text.slice(0, 400),
    code: `status_${response.status}`,
    retryable: false,
  };
  try {
    const parsed: unknown = JSON.parse(text);
    if (typeof parsed !== 'object' || parsed === null) return fallback;
    const { error, ...rest } = parsed as Partial<ProblemDetails> & { error?: string };
    return { ...fallback, detail: error ?? fallback.detail, ...rest };
  } catch {
    return fallback;
  }
}

export async function get<T>(path: string, init?: RequestInit): Promise<T> {
  return (await (await request(path, init)).json()) as T;
}

/** Returns the items of all pages of a list. `path` must not have a query. */
export async function listAll<T>(path: string, init?: () => RequestInit): Promise<T[]> {
  const items: T[] = [];
  for (let cursor = ''; ;) {
    const page = await get<{ items: T[]; next_cursor: string | null }>(
      `${path}?limit=1000${cursor}`,
      init?.(),
    );
    items.push(...page.items);
    if (!page.next_cursor) return items;
    cursor = `&cursor=${encodeURIComponent(page.next_cursor)}`;
  }
}

export function put<T>(path: string, body: unknown): Promise<T> {
  const headers = { 'content-type': 'application/json' };
  return get(path, { method: 'PUT', headers, body: JSON.stringify(body) });
}

export async function post<T>(path: string, body?: unknown): Promise<T> {
  const init: RequestInit = { method: 'POST' };
  if (body !== undefined) {
    init.body = JSON.stringify(body);
    init.headers = { 'content-type': 'application/json' };
  }
  return (await (await request(path, init)).json()) as T;
}

export async function patch<T>(path: string, body: unknown): Promise<T> {
  const headers = { 'content-type': 'application/merge-patch+json' };
  return (await (
    await request(path, { method: 'PATCH', headers, body: JSON.stringify(body) })
  ).json()) as T;
}

export async function remove<T>(path: string): Promise<T> {
  return (await (await request(path, { method: 'DELETE' })).json()) as T;
}
