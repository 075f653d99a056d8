// The session token. src/security.rs explains the design.

export const sessionToken = () => localStorage.getItem("token") ?? "";

/** Exchanges the code of a sign-in link for the token, and removes it from the address bar. */
export async function signIn() {
  const code = location.hash.match(/^#code=([\w-]+)/)?.[1];
  if (!code) return;
  history.replaceState(null, "", location.pathname + location.search);

  // On failure, the WebSocket reports whether this browser is signed out or the console has stopped.
  const options = { method: "POST", headers: { Authorization: `Bearer ${code}` } };
  const response = await fetch("/api/session", options).catch(() => null);
  if (response?.ok) localStorage.setItem("token", await response.text());
}

/** Sends JSON text to the console. */
export function request(path, body, signal) {
  const headers = { Authorization: `Bearer ${sessionToken()}`, "Content-Type": "application/json" };
  return fetch(path, { method: "POST", headers, body, signal });
}

/** Sends a message to the console. A failure becomes a reply with `error`. */
export async function post(path, message, signal) {
  try {
    const response = await request(path, JSON.stringify(message), signal);
    return response.ok ? await response.json() : { error: await response.text() };
  } catch {
    return { error: "The console did not respond. Check that 'ironclad ui' is still running." };
  }
}
