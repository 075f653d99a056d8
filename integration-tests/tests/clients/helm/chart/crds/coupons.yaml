apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: coupons.shop.example.org
spec:
  group: shop.example.org
  scope: Namespaced
  names: {kind: Coupon, plural: coupons, singular: coupon}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              required: [percent]
              properties:
                percent: {type: integer, minimum: 1, maximum: 90}
                goods:
                  type: array
                  items: {type: string}
