# What ingress-nginx does with an Ingress, restated from its annotation tests, its template and the guides of popular
# charts. crates/ingress/tests/proxy/nginx_cases.rs runs this in the gate. compare.py runs it on a cluster, and Traefik.
#
# The key names a case, in which HOST stands for KEY.site.test. An Ingress has:
#   set      annotations. A name without a domain is one of ingress-nginx.
#   paths    "TYPE PATH SERVICE" (default: "Prefix / main"), for each of `hosts` (default: HOST).
#   tls      spec.tls. The Secret `site` is valid for *.site.test and www.www-tls.site.test.
#   class    `nginx`, unless it is empty.
# The Secret `users` has ann:secret. The Services main, other and auth respond with the status in the request's header
# SERVICE-status, and with the header NAME for each SERVICE-reply-NAME. The Service `idle` has no endpoints.
#
# A check is a request, "METHOD URL | HEADER | ...", with patterns for these lines:
#   status CODE, certificate site, < RESPONSE HEADER, service NAME, target PATH, > REQUEST HEADER
# A `*` matches any text, and a `!` in front means that no line matches.

# Paths
rewrite-root:
  ingresses: [{set: {rewrite-target: /}}]
  checks:
    GET http://HOST/static/app.css?v=1: ["target /static/app.css?v=1"]
rewrite-per-path:
  ingresses: [{set: {rewrite-target: /}, paths: [Prefix / main, Prefix /api other]}]
  checks:
    GET http://HOST/app.css: [service main, target /app.css]
    GET http://HOST/api/users?a: [service other, "target /?a"]
rewrite-same:
  ingresses: [{set: {rewrite-target: /app}, paths: [ImplementationSpecific /app main]}]
  checks:
    GET http://HOST/app/x: [target /app/x]
    GET http://HOST/APP/x: [status 404]
rewrite-groups:
  ingresses: [{set: {rewrite-target: /$2, x-forwarded-prefix: /app}, paths: ["ImplementationSpecific /app(/|$)(.*) main"]}]
  checks:
    GET http://HOST/app: [target /, "> x-forwarded-prefix: /app"]
    GET http://HOST/App/a%20b?c=d: ["target /a%20b?c=d"]
    GET http://HOST/apple: [status 404]
rewrite-prefix-group:
  ingresses: [{set: {use-regex: "true", rewrite-target: /$2, x-forwarded-prefix: /$1}, paths: ["ImplementationSpecific /(v1|v2)/(.*) main"]}]
  checks:
    GET http://HOST/v2/x: [target /x, "> x-forwarded-prefix: /v2"]
rewrite-query:
  ingresses: [{set: {use-regex: "true", rewrite-target: "/find?q=$1"}, paths: ["ImplementationSpecific /(.*) main"]}]
  checks:
    GET http://HOST/a%26b?c: ["target /find?q=a%26b&c"]
rewrite-drops-query:
  ingresses: [{set: {rewrite-target: "/new?"}}]
  checks:
    GET http://HOST/a?b: [target /new]
rewrite-url:
  ingresses: [{set: {use-regex: "true", rewrite-target: "https://new.test/$1"}, paths: ["ImplementationSpecific /old/(.*) main"]}]
  checks:
    GET http://HOST/old/a: [status 302, "< location: https://new.test/a"]
    GET http://HOST/old/a?b: ["< location: https://new.test/a?b"]
rewrite-neighbour:
  ingresses: [{paths: [Prefix /docs other]}, {set: {rewrite-target: /new}}]
  checks:
    GET http://HOST/Docs/a: [service other, target /Docs/a]
    GET http://HOST/a: [service main, target /new]
regex-order:
  ingresses: [{set: {use-regex: "true"}, paths: [Prefix /a/bar main, "ImplementationSpecific /a/[a-z]{3} other"]}]
  checks:
    GET http://HOST/a/bar: [service other]
regex-same-length:
  ingresses: [{set: {use-regex: "true"}, paths: ["ImplementationSpecific /.* main", Prefix /ui other]}]
  checks:
    GET http://HOST/ui: [service other]
text-prefix:
  ingresses: [{paths: [ImplementationSpecific /app main, ImplementationSpecific /app/ other]}]
  checks:
    GET http://HOST/app: [service main]
    GET http://HOST/apple: [service main]
    GET http://HOST/app/x: [service other]
alias:
  ingresses: [{set: {server-alias: second-HOST}}, {paths: [Prefix /b other]}]
  checks:
    GET http://second-HOST/: [service main]
    GET http://second-HOST/b: [service other]
    GET http://third-HOST/: [status 404]
standby:
  ingresses: [{set: {default-backend: other}, paths: [Prefix / idle]}]
  checks:
    GET http://HOST/: [service other]

# TLS
tls:
  ingresses: [{tls: &tls [{hosts: [HOST], secretName: site}]}, {paths: [Prefix /b other]}]
  checks:
    GET http://HOST/a?b: [status 308, "< location: https://HOST/a?b"]
    GET http://HOST/b: [status 308]
    GET https://HOST/b: [certificate site, service other]
tls-optional:
  ingresses: [{set: {ssl-redirect: "false"}, tls: *tls}]
  checks:
    GET http://HOST/: [status 200]
tls-no-secret:
  ingresses: [{class: "", tls: [{hosts: [HOST]}]}]
  checks:
    GET http://HOST/a/: [status 308, "< location: https://HOST/a/"]
    GET https://HOST/: [status 200]
tls-solver:
  ingresses:
    - {set: {cert-manager.io/issuer: ca}, tls: [{hosts: [HOST], secretName: missing}]}
    - {paths: [Exact /.well-known/acme-challenge/token other]}
  checks:
    GET http://HOST/: [status 308]
    GET http://HOST/.well-known/acme-challenge/token: [service other]
tls-compose: # Not for ingress-nginx: what `compose up --host` creates while ACME is off.
  ingresses:
    - {class: "", set: {kubernetes.io/tls-acme: "true"}, tls: [{hosts: [HOST], secretName: pending}]}
    - {class: "", paths: [Prefix /api other]}
  checks:
    GET http://HOST/: [service main]
    GET http://HOST/api: [service other]
tls-unlisted:
  ingresses: [{hosts: [HOST, second-HOST, uncovered.HOST], tls: *tls}]
  checks:
    GET https://second-HOST/: [certificate site]
    GET http://second-HOST/: [status 308]
    GET http://uncovered.HOST/: [status 308]

# Redirects
force-ssl:
  ingresses: [{set: {force-ssl-redirect: "true"}}]
  checks:
    GET http://HOST/a/: [status 308, "< location: https://HOST/a"]
    "GET http://HOST/ | x-forwarded-proto: https": [status 308]
preserve-slash:
  ingresses: [{set: {force-ssl-redirect: "true", preserve-trailing-slash: "true"}}]
  checks:
    GET http://HOST/a/: ["< location: https://HOST/a/"]
missing-slash:
  ingresses: [{paths: [ImplementationSpecific /app/ other, Prefix / main]}]
  checks:
    GET http://HOST/app?a: [status 301, "< location: http://HOST/app/?a"]
app-root:
  ingresses: [{set: {app-root: /ui}}]
  checks:
    GET http://HOST/: [status 302, "< location: http://HOST/ui"]
    GET http://HOST/a: [status 200]
app-root-only:
  ingresses: [{set: {app-root: /ui}, paths: [Prefix /ui main]}]
  checks:
    GET http://HOST/: [status 302]
www:
  ingresses: [{set: {from-to-www-redirect: "true"}, hosts: [www.HOST]}]
  checks:
    GET http://HOST/a?b: [status 308, "< location: http://www.HOST*/a?b"]
www-tls:
  ingresses: [{set: {from-to-www-redirect: "true"}, tls: *tls}]
  checks:
    GET https://www.HOST/a: [certificate site, status 308, "< location: https://HOST*/a"]
permanent:
  ingresses: [{set: {permanent-redirect: "https://new.test/x"}, tls: *tls}]
  checks:
    GET https://HOST/a?b: [status 301, "< location: https://new.test/x"]
    GET http://HOST/: [status 301]
permanent-code:
  ingresses: [{set: {permanent-redirect: "https://new.test$uri$is_args$args", permanent-redirect-code: "308"}}]
  checks:
    GET http://HOST/a?b: [status 308, "< location: https://new.test/a?b"]
permanent-no-paths:
  ingresses: [{set: {permanent-redirect: "https://new.test$request_uri", permanent-redirect-code: "399"}, paths: []}]
  checks:
    GET http://HOST/a?b: [status 301, "< location: https://new.test/a?b"]
permanent-path:
  ingresses: [{set: {permanent-redirect: /new}}, {set: {permanent-redirect: /new, relative-redirects: "true"}, paths: [Prefix /b main]}]
  checks:
    GET http://HOST/a: ["< location: http://HOST/new"]
    GET http://HOST/b: ["< location: /new"]
temporal:
  ingresses: [{set: {temporal-redirect: "https://a.test/", temporal-redirect-code: "307", permanent-redirect: "https://b.test/"}}]
  checks:
    GET http://HOST/: [status 307, "< location: https://a.test/"]

# Headers
proxy-redirect:
  ingresses: [{set: {proxy-redirect-from: "http://inner/", proxy-redirect-to: "https://$host/app/"}}]
  checks:
    "GET http://HOST/ | main-reply-location: http://inner/a": ["< location: https://HOST/app/a"]
    "GET http://HOST/ | main-reply-location: http://outer/a": ["< location: http://outer/a"]
proxy-cookie:
  ingresses: [{set: {proxy-cookie-domain: inner site.test, proxy-cookie-path: / /app/}}]
  checks:
    "GET http://HOST/ | main-reply-set-cookie: path=/; Domain=inner; Path=/a": ["< set-cookie: path=/; Domain=site.test; Path=/app/a"]
vhost:
  ingresses: [{set: {upstream-vhost: inner, x-forwarded-prefix: ""}}]
  checks:
    GET http://HOST/: ["> host: inner", "> x-forwarded-host: HOST", "!> x-forwarded-prefix*"]
standard-headers:
  ingresses: [{}]
  checks:
    GET http://HOST/: ["> x-request-id: *", "> x-scheme: http", "> x-forwarded-scheme: http"]
    "GET http://HOST/ | x-request-id: mine": ["> x-request-id: mine"]
snippet:
  ingresses:
    - set:
        configuration-snippet: |
          # Quotes protect a semicolon.
          more_set_headers "X-Policy: a; b";
          more_clear_headers X-Powered-By;
          add_header X-Good yes;
          add_header X-Always $host always;
          proxy_hide_header X-Hidden;
          proxy_set_header X-Uri $request_uri;
          proxy_set_header X-Dropped "";
  checks:
    "GET http://HOST/a | x-dropped: 1": ["< x-policy: a; b", "< x-good: yes", "> x-uri: /a", "!> x-dropped*"]
    "GET http://HOST/ | main-status: 404": ["< x-policy: a; b", "< x-always: HOST", "!< x-good*"]
    "GET http://HOST/ | main-reply-x-hidden: 1 | main-reply-x-powered-by: 1": [status 200, "!< x-hidden*", "!< x-powered-by*"]
server-snippet:
  ingresses:
    - {set: {server-snippet: "more_set_headers 'X-Set: host'; add_header X-Added host;"}}
    - {set: {configuration-snippet: "add_header X-Own 1;"}, paths: [Prefix /b other]}
  checks:
    GET http://HOST/: ["< x-set: host", "< x-added: host"]
    GET http://HOST/b: ["< x-set: host", "< x-own: 1", "!< x-added*"]
snippet-denies:
  ingresses: [{set: {server-snippet: "add_header A b; deny all;"}}, {paths: [Prefix /b other]}]
  checks:
    GET http://HOST/: [status 403]
    GET http://HOST/b: [status 403]

# CORS
cors:
  ingresses: [{set: {enable-cors: "true"}}]
  checks:
    "GET http://HOST/ | origin: https://a.test": ["< access-control-allow-origin: *", "!< *a.test", "< access-control-allow-credentials: true"]
    GET http://HOST/: ["< access-control-allow-methods: GET, PUT, POST, DELETE, PATCH, OPTIONS", "< access-control-max-age: 1728000"]
    OPTIONS http://HOST/: [status 204]
cors-values:
  ingresses: [{set: {enable-cors: "true", cors-allow-methods: POST, cors-allow-headers: "A,B", cors-expose-headers: C, cors-max-age: "9", cors-allow-credentials: "false"}}]
  checks:
    "OPTIONS http://HOST/ | origin: https://a.test | access-control-request-method: POST": ["< *-allow-methods: POST", "< *-allow-headers: A,B", "< *-max-age: 9", "!< *-credentials*"]
    "GET http://HOST/ | origin: https://a.test": ["< access-control-expose-headers: C"]
cors-origins:
  ingresses: [{set: {enable-cors: "true", cors-allow-origin: "https://a.test:8080, ,https://*.b.test, app://local,"}}]
  checks:
    "GET http://HOST/ | origin: https://a.test:8080": ["< access-control-allow-origin: https://a.test:8080"]
    "GET http://HOST/ | origin: app://local": ["< access-control-allow-origin: app://local"]
    "GET http://HOST/ | origin: https://x-y.b.test": ["< access-control-allow-origin: https://x-y.b.test"]
    "GET http://HOST/ | origin: https://a.test": &not-granted [service main, "!< access-control-allow-origin*"]
    "GET http://HOST/ | origin: https://b.test": *not-granted
    "GET http://HOST/ | origin: https://x.y.b.test": *not-granted
    "OPTIONS http://HOST/ | origin: https://c.test | access-control-request-method: PUT": *not-granted

# Access
sources:
  ingresses:
    - {set: {whitelist-source-range: 203.0.113.0/24}}
    - {set: {allowlist-source-range: "203.0.113.1, 0.0.0.0/0"}, paths: [Prefix /allowed main]}
    - {set: {allowlist-source-range: 0.0.0.0/0, denylist-source-range: 0.0.0.0/0}, paths: [Prefix /denied main]}
  checks:
    "GET http://HOST/ | x-forwarded-for: 203.0.113.1": [status 403]
    GET http://HOST/allowed: [status 200]
    GET http://HOST/denied: [status 403]
rate:
  ingresses: [{set: {limit-rpm: "1", limit-burst-multiplier: "1"}}]
  checks:
    GET http://HOST/1: [status 200]
    GET http://HOST/2: [status 200]
    GET http://HOST/3: ["!service *"]
basic:
  ingresses: [{set: {auth-type: basic, auth-secret: users, auth-realm: Staff only, enable-cors: "true"}}]
  checks:
    GET http://HOST/: [status 401, '< www-authenticate: Basic realm="Staff only"']
    "GET http://HOST/ | origin: https://a.test": [status 401, "< access-control-allow-origin: *"]
    "GET http://HOST/ | authorization: Basic YW5uOg==": [status 401]
    "GET http://HOST/ | authorization: Basic YW5uOnNlY3JldA==": [status 200, "!> authorization*"]
basic-solver:
  ingresses: [{set: {auth-type: basic, auth-secret: users}, paths: [Prefix / main, Exact /.well-known/acme-challenge/token other]}]
  checks:
    GET http://HOST/.well-known/acme-challenge/token: [service other]
    GET http://HOST/.well-known/acme-challenge/unknown: [status 401]
basic-no-secret:
  ingresses: [{set: {auth-type: basic, auth-secret: missing}}]
  checks:
    GET http://HOST/: ["!service *"]
external:
  ingresses: [{set: {auth-url: &auth "http://auth.default.svc.cluster.local/check", auth-signin: "http://$host/login", auth-response-headers: X-User}}]
  checks:
    "GET http://HOST/ | auth-reply-x-user: ann | x-user: forged": ["> x-user: ann", "!> x-user: forged"]
    "GET http://HOST/?a=b&c | auth-status: 401": [status 302, "< location: http://HOST/login?rd=http://HOST%2F%3Fa%3Db%26c"]
    "GET http://HOST/ | auth-status: 403": [status 403]
    "GET http://HOST/ | auth-reply-set-cookie: a=b": ["< set-cookie: a=b"]
    "GET http://HOST/ | auth-reply-set-cookie: a=b | main-status: 503": [status 503, "!< set-cookie*"]
external-options:
  ingresses:
    - set:
        auth-url: *auth
        auth-signin: /login?app=1
        auth-signin-redirect-param: back
        auth-always-set-cookie: "true"
        auth-cache-key: $remote_user$http_authorization
        auth-keepalive: "10"
        auth-snippet: proxy_set_header Auth-Reply-Set-Cookie a=b;
  checks:
    "GET http://HOST/ | auth-status: 401": ["< location: http://HOST/login?app=1&back=http://HOST%2F"]
    "GET http://HOST/ | main-status: 503": [status 503, "< set-cookie: a=b"]
satisfy:
  ingresses:
    - {set: {satisfy: any, auth-type: basic, auth-secret: users, allowlist-source-range: 203.0.113.1}}
    - {set: {satisfy: any, auth-url: *auth, auth-response-headers: X-User, allowlist-source-range: 0.0.0.0/0}, paths: [Prefix /b main]}
  checks:
    GET http://HOST/: [status 401]
    "GET http://HOST/ | authorization: Basic YW5uOnNlY3JldA==": [status 200]
    "GET http://HOST/b | auth-status: 401 | x-user: forged": [status 200, "!> x-user*"]

# Canaries and sessions
canary:
  ingresses: [{}, {set: {canary: "true", canary-by-header: beta, canary-by-cookie: beta}, paths: &other [Prefix / other]}]
  checks:
    GET http://HOST/: [service main]
    "GET http://HOST/ | beta: always": [service other]
    "GET http://HOST/ | beta: never | cookie: beta=always": [service main]
    "GET http://HOST/ | beta: maybe | cookie: beta=always": [service other]
canary-value:
  ingresses: [{set: {canary: "true", canary-by-header: beta, canary-by-header-value: a, canary-by-header-pattern: b}, paths: *other}, {}]
  checks:
    "GET http://HOST/ | beta: a": [service other]
    "GET http://HOST/ | beta: b": [service main]
    "GET http://HOST/ | beta: always": [service main]
canary-pattern:
  ingresses: [{}, {set: {canary: "true", canary-by-header: beta, canary-by-header-pattern: ^a.c}, paths: *other}]
  checks:
    "GET http://HOST/ | beta: abcd": [service other]
    "GET http://HOST/ | beta: xabc": [service main]
canary-weight:
  ingresses: [{set: {upstream-vhost: inner}}, {set: {canary: "true", canary-weight: "200", canary-weight-total: "200"}, paths: *other}]
  checks:
    GET http://HOST/: [service other, "> host: inner"]
canary-idle:
  ingresses: [{}, {set: {canary: "true", canary-weight: "100"}, paths: [Prefix / idle]}]
  checks:
    GET http://HOST/: [service main]
canary-alone:
  ingresses: [{set: {canary: "true", canary-weight: "100"}}]
  checks:
    GET http://HOST/: [status 404]
session:
  ingresses: [{set: {affinity: cookie, ssl-redirect: "false"}, paths: [Prefix /app main], tls: *tls}, {}]
  checks:
    GET http://HOST/app/x: ["< set-cookie: INGRESSCOOKIE=*; Path=/app;*HttpOnly*", "!< *Secure*", "!< *Domain*"]
    GET https://HOST/app: ["< set-cookie: *; Secure*"]
    GET https://HOST/: [status 200, "!< set-cookie*"]
session-options:
  ingresses:
    - set: {affinity: cookie, session-cookie-name: id, session-cookie-path: /p, session-cookie-domain: site.test,
            session-cookie-expires: "60", session-cookie-max-age: "90", session-cookie-samesite: Lax, session-cookie-secure: "true"}
  checks:
    GET http://HOST/: ["< set-cookie: id=*Path=/p*", "< *Domain=site.test*", "< *Expires=* GMT*", "< *Max-Age=90*", "< *SameSite=Lax*", "< *Secure*"]

# The shapes of popular charts
argo-cd:
  ingresses: [{set: {force-ssl-redirect: "true", backend-protocol: HTTP}, tls: *tls}]
  checks: &served
    GET https://HOST/a/b.js: [status 200, target /a/b.js, "> x-forwarded-proto: https"]
authelia:
  ingresses:
    - tls: *tls
      set: {auth-method: GET, auth-url: *auth, auth-signin: "https://sso.test?rm=$request_method", auth-response-headers: "Remote-User,Remote-Groups",
            auth-snippet: "proxy_set_header X-Forwarded-Method $request_method;"}
  checks:
    "GET https://HOST/ | auth-reply-remote-user: ann": ["> remote-user: ann"]
    "GET https://HOST/ | auth-status: 401": ["< location: https://sso.test?rm=GET&rd=https://HOST%2F"]
authentik:
  ingresses:
    - tls: *tls
      set: {auth-url: *auth, auth-response-headers: "Set-Cookie,X-authentik-username", auth-snippet: "proxy_set_header X-Forwarded-Host $http_host;\n"}
  checks: *served
dashboard:
  ingresses: [{set: {ssl-redirect: "true", rewrite-target: /$2}, paths: ["ImplementationSpecific /dashboard(/|$)(.*) main"], tls: *tls}]
  checks:
    GET https://HOST/dashboard/a.js: [target /a.js]
gitea:
  ingresses: [{set: {proxy-body-size: 512m}, tls: *tls}]
  checks: &keeps-escapes
    GET https://HOST/api/projects/a%2Fb: [target /api/projects/a%2Fb]
gitlab:
  ingresses: [{set: {service-upstream: "true", proxy-body-size: 512m, proxy-read-timeout: "600", proxy-connect-timeout: "15", custom-http-errors: ""}, tls: *tls}]
  checks: *keeps-escapes
grafana:
  ingresses: [{set: {rewrite-target: /$1, use-regex: "true"}, paths: ["ImplementationSpecific /grafana/?(.*) main"]}]
  checks:
    GET http://HOST/grafana/login: [target /login]
harbor:
  ingresses:
    - set: {ingress.kubernetes.io/ssl-redirect: "true", ingress.kubernetes.io/proxy-body-size: "0", ssl-redirect: "true", proxy-body-size: "0"}
      paths: [Prefix /api/ other, Prefix /v2/ other, Prefix / main]
      tls: *tls
  checks:
    GET https://HOST/v2/: [service other]
    GET https://HOST/harbor: [service main]
home-assistant:
  ingresses: [{set: {nginx.org/websocket-services: main}, paths: [ImplementationSpecific / main], tls: *tls}]
  checks: *served
immich:
  ingresses: [{set: {proxy-body-size: "0"}, tls: *tls}]
  checks: *served
jellyfin:
  ingresses: [{set: {proxy-buffering: "off", configuration-snippet: 'proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";'}, tls: *tls}]
  checks: *served
jenkins:
  ingresses: [{set: {proxy-request-buffering: "off"}, paths: [ImplementationSpecific /a main], tls: *tls}]
  checks: *served
keycloak:
  ingresses: [{set: {proxy-buffer-size: 128k, proxy-buffers-number: "4", affinity: cookie}, tls: *tls}]
  checks: *served
longhorn:
  ingresses: [{set: {auth-type: basic, auth-secret: users, auth-realm: "Authentication Required ", ssl-redirect: "false", proxy-body-size: 10000m}}]
  checks:
    "GET http://HOST/ | authorization: Basic YW5uOnNlY3JldA==": [status 200]
minio:
  ingresses: [{set: {secure-backends: "false", whitelist-source-range: 0.0.0.0/0, proxy-body-size: "0"}, tls: *tls}]
  checks: *served
nextcloud: # The chart's snippet has locations, so the built-in controller denies the other paths too.
  ingresses: [{set: {proxy-body-size: 4G, server-snippet: "server_tokens off; location ~ ^/config/ { deny all; }"}}]
  checks:
    GET http://HOST/config/a: [status 403]
oauth2-proxy:
  ingresses:
    - {set: {auth-url: "https://$host/oauth2/auth", auth-signin: "https://$host/oauth2/start?rd=$escaped_request_uri"}, tls: *tls}
    - {paths: [Prefix /oauth2 auth], tls: *tls}
  checks:
    GET https://HOST/a: [service main]
    "GET https://HOST/a | auth-status: 401": ["< location: https://HOST/oauth2/start?rd=%2Fa"]
rancher:
  ingresses: [{set: {proxy-connect-timeout: "30", proxy-read-timeout: "1800", proxy-send-timeout: "1800"}, tls: *tls}]
  checks: *served
uptime-kuma:
  ingresses: [{set: {proxy-read-timeout: "3600", server-snippets: "location / { proxy_http_version 1.1; }"}, tls: *tls}]
  checks: *served
vaultwarden:
  ingresses:
    - tls: *tls
      set: {configuration-snippet: 'more_set_headers "Request-Id: $req_id";', connection-proxy-header: keep-alive, enable-cors: "true",
            force-ssl-redirect: "true", limit-connections: "25", limit-rps: "15", proxy-body-size: 1024m}
  checks:
    GET https://HOST/: [status 200, "< request-id: *"]
