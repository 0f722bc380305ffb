// The key without which the login cookie is useless: see swarmlet/dashboard/cookies.py.

const NAME = "key";

/** The same for all tabs of this origin. */
export function key() {
  if (!localStorage.getItem(NAME)) localStorage.setItem(NAME, crypto.getRandomValues(new Uint32Array(8)).join("-"));
  return localStorage.getItem(NAME);
}

/** Makes all copies of the cookie useless for good. */
export const forgetKey = () => localStorage.removeItem(NAME);

export const fetchWithKey = (path, options = {}) => fetch(path, { ...options, headers: { ...options.headers, "Swarmlet-Key": key() } });
