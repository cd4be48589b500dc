-- Drains the connection of a failed request. An ingress picks an instance per connection, so the
-- client's retry then reaches another one.

local FAILURES = {["502"] = true, ["503"] = true, ["504"] = true}
local GRPC_UNAVAILABLE = "14"
-- Each drain costs a TLS handshake, and an overloaded application fails many requests.
local DRAINS_PER_SECOND = 20

local second = 0
local drains = 0

local function zone_of(names)
  for _, name in ipairs(names) do
    local zone = name:match("^kuma://kuma%.io/zone/(.+)")
    if zone then return zone end
  end
end

local function may_be_from_ingress(tls)
  if not tls then return false end
  local zone = zone_of(tls:uriSanLocalCertificate())
  return not zone or zone ~= zone_of(tls:uriSanPeerCertificate())
end

function envoy_on_response(handle)
  local headers = handle:headers()
  local has_failed = FAILURES[headers:get(":status")]
    or headers:get("grpc-status") == GRPC_UNAVAILABLE
  if not has_failed then return end

  local stream = handle:streamInfo()
  if not may_be_from_ingress(stream:downstreamSslConnection()) then return end

  if os.time() ~= second then
    second = os.time()
    drains = 0
  end
  drains = drains + 1
  if drains <= DRAINS_PER_SECOND then stream:drainConnectionUponCompletion() end
end
