// Requests to the node that serves this page. The token is kept per browser tab, never in a cookie.

function failure(body, status) {
  if (body.code === 'unauthenticated') dispatchEvent(new Event('unauthenticated'));
  return Object.assign(new Error(), body, { status });
}

async function send(path, body, signal) {
  const headers = { 'atoll-console': '1', 'content-type': 'application/json' };
  if (sessionStorage.token) headers.authorization = `Bearer ${sessionStorage.token}`;
  const method = body ? 'POST' : 'GET';
  const response = await fetch(`/api/${path}`, { method, headers, signal, body: JSON.stringify(body) });
  if (response.ok) return response;
  const isJson = response.headers.get('content-type') === 'application/json';
  throw failure(isJson ? await response.json() : { message: await response.text() }, response.status);
}

export async function request(path, body, signal) {
  return (await send(path, body, signal)).json();
}

// Yields the lines of a streamed response. With `from` -1, only the last of those that have arrived.
export async function* stream(path, body, signal, from = 0) {
  const response = await send(path, body, signal);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let partial = ''; ;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (partial + value).split('\n');
    partial = lines.pop();
    for (const line of lines.slice(from).map((text) => JSON.parse(text))) {
      if (line.code) throw failure(line);
      yield line;
    }
  }
}

// Calls `work` with pauses of a second until `signal` aborts or the server refuses for good.
export async function repeat(signal, work, onError) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) await work();
    } catch (error) {
      if (signal.aborted) return;
      onError(error);
      if (error.status < 500) return;
    }
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}
