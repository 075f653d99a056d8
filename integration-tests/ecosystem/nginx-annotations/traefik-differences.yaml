# The cases of cases.yaml in which Traefik 3.7 departs from ingress-nginx, and how.
alias: An alias does not extend to the host's other Ingresses.
app-root-only: app-root needs a path that matches /.
basic: The backend gets the password, and a 401 has no CORS headers.
basic-no-secret: The site is open while the Secret is missing.
basic-solver: A solver's path needs the password too.
cors: Only a true preflight gets the methods and a 204.
cors-origins: Wildcards do not match, and the preflights of other origins are answered.
external: The authentication server's cookies are dropped.
external-options: auth-signin-redirect-param and auth-always-set-cookie are ignored.
force-ssl: A trailing slash is always kept.
missing-slash: /app is served by /app/, not redirected.
nextcloud: server_tokens makes the snippet invalid, and all paths get 404.
oauth2-proxy: The auth-url needs a trusted certificate.
permanent: The redirect to HTTPS comes first.
permanent-code: Variables are dropped.
permanent-no-paths: A rule needs paths.
permanent-path: The URL stays relative.
proxy-cookie: Not implemented.
proxy-redirect: Not implemented.
rate: The burst includes the first request.
rewrite-drops-query: The question mark becomes part of the path.
rewrite-neighbour: Only the matched part of the path is replaced.
rewrite-per-path: Only the matched part of the path is replaced.
rewrite-query: The question mark becomes part of the path.
rewrite-same: The path is a regular expression although nothing is rewritten.
satisfy: Not implemented.
server-snippet: Single quotes become part of the header.
session: The cookie's path is always /, and HTTPS does not make it Secure.
snippet: proxy_hide_header leaves the header.
sources: denylist-source-range is ignored.
standard-headers: They are not sent.
text-prefix: ImplementationSpecific matches whole segments.
tls: The host's other Ingresses are not redirected.
