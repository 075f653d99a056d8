# Attempts to get around access control, in the format of integration-tests/ecosystem/nginx-annotations/cases.yaml.
solver:
  ingresses:
    - set: {auth-url: "http://auth/", auth-response-headers: X-User, use-regex: "true"}
      paths: &solver [Prefix / main, ImplementationSpecific /.well-known/acme-challenge main]
  checks:
    "GET http://HOST/xwell-known/acme-challenge/token | auth-status: 401": [status 401]
    "GET http://HOST/.well-known/acme-challenge.php | auth-status: 401": [status 401]
    "GET http://HOST/.well-known/acme-challenge/token | auth-status: 401 | x-user: forged | x_user: forged": [status 200, "!*forged"]
solver-satisfy:
  ingresses: [{set: {satisfy: any, auth-type: basic, auth-secret: users}, paths: *solver}]
  checks:
    GET http://HOST/.well-known/acme-challenge/token: [status 200]
    GET http://HOST/.well-known/acme-challenge.php: [status 401]
solver-allowlist:
  ingresses: [{set: {satisfy: any, auth-type: basic, auth-secret: users, allowlist-source-range: 203.0.113.1}, paths: *solver}]
  checks:
    GET http://HOST/.well-known/acme-challenge/token: [status 403]
header-spelling:
  ingresses: [{set: {configuration-snippet: 'proxy_set_header X-Role guest; proxy_set_header X-User "";'}}]
  checks:
    "GET http://HOST/ | x_role: forged | x.user: forged | x_other: kept": ["> x-role: guest", "> x_other: kept", "!*forged"]
auth-header-spelling:
  ingresses: [{set: {auth-url: "http://auth/", auth-snippet: 'proxy_set_header Auth_Status "";'}}]
  checks:
    "GET http://HOST/ | auth-status: 401": [status 200]
denied-regex:
  ingresses:
    - {}
    - {set: {use-regex: "true", auth-type: basic, auth-secret: missing}, paths: [Prefix /admin main, Exact /metrics main]}
  checks:
    GET http://HOST/: [status 200]
    GET http://HOST/ADMIN: [status 403]
    GET http://HOST/admin.php: [status 403]
    GET http://HOST/metrics/all: [status 403]
trailing-slash-is-longer:
  ingresses:
    - {set: {ssl-redirect: "false"}, paths: [ImplementationSpecific /admin main]}
    - {set: {allowlist-source-range: 192.0.2.0/24}, paths: [ImplementationSpecific /admin/ main]}
  checks:
    GET http://HOST/admins: [status 200]
    GET http://HOST/admin/users: [status 403]
widened-path-keeps-client-certificates:
  ingresses:
    - {set: {auth-tls-secret: site, ssl-redirect: "false"}, hosts: ["*.HOST"]}
    - {set: {use-regex: "true"}, hosts: [a.HOST], paths: [Prefix /static main]}
    - {set: {denylist-source-range: 203.0.113.0/24, ssl-redirect: "false"}, hosts: [a.HOST], paths: [Exact /api main]}
  checks:
    GET http://a.HOST/api: [status 200]
    GET http://a.HOST/api/users: [status 403]
widened-path-answers-no-auth-url:
  ingresses:
    - {set: {use-regex: "true", auth-url: "http://HOST/authz/verify"}, paths: [Prefix /private main]}
    - {set: {denylist-source-range: 203.0.113.0/24}, paths: [Exact /auth other]}
    - {paths: [Prefix / auth]}
  checks:
    GET http://HOST/private: [status 500]
protected-exact-path-answers-its-auth-url:
  ingresses:
    - {set: {use-regex: "true", auth-url: "http://HOST/auth"}, paths: [Prefix /private main]}
    - {set: {denylist-source-range: 203.0.113.0/24}, paths: [Exact /auth auth]}
    - {paths: [Prefix / other]}
  checks:
    GET http://HOST/private: [service main]
    "GET http://HOST/private | auth-status: 401": [status 401]
catch-all-answers-no-auth-url-of-its-own-host:
  ingresses:
    - {set: {auth-url: "http://$host/oauth2/auth"}, paths: [Prefix /private main]}
    - {paths: [Prefix / other]}
  checks:
    GET http://HOST/private: [status 500]
catch-all-of-a-login-host-answers-no-auth-url:
  ingresses:
    - {set: {auth-url: "http://sso.HOST/verify"}}
    - {hosts: [sso.HOST], paths: [Prefix / other]}
  checks:
    GET http://HOST/: [status 500]
shorter-prefix-answers-no-auth-url:
  ingresses:
    - {set: {auth-url: "http://$host/app/auth"}, paths: [Prefix /private main]}
    - {paths: [Prefix /app other]}
  checks:
    GET http://HOST/private: [status 500]
pattern-answers-no-auth-url:
  ingresses:
    - {set: {auth-url: "http://$host/oauth2/auth"}, paths: [Prefix /private main]}
    - {set: {use-regex: "true"}, paths: [Prefix /(oauth2|shop)/.* other]}
  checks:
    GET http://HOST/private: [status 500]
rule-with-its-path-answers-an-auth-url:
  ingresses:
    - {set: {auth-url: "http://sso.HOST/api/verify"}, hosts: ["*.HOST"]}
    - {hosts: [sso.HOST], paths: [Prefix /api/verify auth, Prefix / other]}
  checks:
    GET http://a.HOST/: [service main]
    "GET http://a.HOST/ | auth-status: 401": [status 401]
standby-answers-no-auth-url:
  ingresses:
    - {set: {auth-url: "http://$host/oauth2/auth"}, paths: [Prefix /private main]}
    - {set: {default-backend: other}, paths: [Prefix /oauth2 idle]}
  checks:
    GET http://HOST/oauth2/auth: [service other]
    GET http://HOST/private: [status 500]
invalid-rate-limit:
  ingresses: [{set: {limit-rps: 10/s}}]
  checks:
    GET http://HOST/: [status 403]
