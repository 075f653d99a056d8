terraform {
  required_providers {
    kubernetes = { source = "hashicorp/kubernetes" }
  }
}

variable "greeting" { type = string }

resource "kubernetes_namespace_v1" "shop" {
  metadata { name = "shop" }
}

locals {
  namespace = kubernetes_namespace_v1.shop.metadata[0].name
  labels    = { app = "web" }
}

resource "kubernetes_deployment_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    selector { match_labels = local.labels }
    template {
      metadata { labels = local.labels }
      spec {
        container {
          name  = "web"
          image = "ironclad/demo:0.1.0"
          env {
            name  = "GREETING"
            value = var.greeting
          }
        }
      }
    }
  }
}

# The provider waits for the address.
resource "kubernetes_service_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    type     = "LoadBalancer"
    selector = local.labels
    port { port = 8080 }
  }
}

# This resource type depends on the OpenAPI document and on server-side apply.
resource "kubernetes_manifest" "backup" {
  manifest = {
    apiVersion = "batch/v1"
    kind       = "CronJob"
    metadata   = { name = "backup", namespace = local.namespace }
    spec = {
      schedule = "@yearly"
      jobTemplate = { spec = { template = { spec = {
        restartPolicy = "Never"
        containers    = [{ name = "backup", image = "ironclad/demo:0.1.0", args = [var.greeting] }]
      } } } }
    }
  }
}

output "url" {
  value = "http://${kubernetes_service_v1.web.status[0].load_balancer[0].ingress[0].ip}:8080"
}
